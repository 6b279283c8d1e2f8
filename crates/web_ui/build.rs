//! Build script that embeds the Markdown pages of `docs/`, which the web UI shows as its manual.

use std::io;
use std::path::Path;

const DOCS: &str = "../../docs/";

fn collect_manual_pages(directory: &str) -> io::Result<Vec<String>> {
    let mut entries = Vec::new();
    for entry in std::fs::read_dir(format!("{DOCS}{directory}"))? {
        let entry = entry?;
        let page = format!("{directory}{}", entry.file_name().display());
        if entry.file_type()?.is_dir() {
            entries.extend(collect_manual_pages(&format!("{page}/"))?);
        } else if page.ends_with(".md") {
            entries.push(format!(
                r#"({page:?}, include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/{DOCS}", {page:?})))"#
            ));
        }
    }
    entries.sort();
    Ok(entries)
}

#[allow(
    clippy::disallowed_methods,
    reason = "cargo passes the directory in the environment"
)]
fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed={DOCS}");
    let out = std::env::var("OUT_DIR").map_err(io::Error::other)?;
    std::fs::write(
        Path::new(&out).join("manual.rs"),
        format!("&[{}]", collect_manual_pages("")?.join(",\n")),
    )
}
