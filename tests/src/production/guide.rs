//! The files and commands of `docs/get-started/production.md`, for the tests that follow it.

use std::path::Path;

use anyhow::{Context as _, Result};

/// Reads a file of the repository. Embedding it would rebuild every test after an edit.
pub(super) fn read_repository_file(path: &str) -> Result<String> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    std::fs::read_to_string(root.join(path)).with_context(|| format!("reading {path}"))
}

/// Returns the code block whose first line is the comment `# {title}`, without that line.
pub fn code_block(title: &str) -> Result<String> {
    let page = read_repository_file("docs/get-started/production.md")?;
    let comment = format!("# {title}");
    let mut lines = page.lines();
    let indent = lines
        .find_map(|line| {
            line.strip_suffix(&comment)
                .filter(|it| it.trim().is_empty())
        })
        .with_context(|| format!("the guide has no block {title:?}"))?;
    Ok(lines
        .take_while(|line| line.trim() != "```")
        .flat_map(|line| [line.strip_prefix(indent).unwrap_or(line), "\n"])
        .collect())
}

/// Returns the flags of the command in a code block, with `$FLAGS` expanded and without quotes.
pub fn command_flags(title: &str) -> Result<Vec<String>> {
    let common = code_block("every node")?.replace("FLAGS=", "");
    Ok(code_block(title)?
        .replace("$FLAGS", &common)
        .replace(['"', '\''], "")
        .split_whitespace()
        .filter(|word| word.starts_with("--"))
        .map(str::to_owned)
        .collect())
}
