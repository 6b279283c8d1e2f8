//! What the build scripts of this directory share: the directory of the libraries that `scripts/native.sh` compiles.

use std::path::Path;
use std::process::Command;

/// Has the libraries compiled unless they are there, and tells cargo where they are.
pub fn compiled() -> String {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let script = root.join("scripts/native.sh");
    let run = |args: &[&str]| match Command::new("bash").arg(&script).args(args).output() {
        Ok(output) if output.status.success() => {
            String::from_utf8_lossy(&output.stdout).trim().to_owned()
        }
        Ok(output) => fail(&String::from_utf8_lossy(&output.stderr)),
        Err(error) => fail(&format!(
            "cannot run {} with bash: {error}",
            script.display()
        )),
    };
    run(&[]);
    let dir = run(&["dir"]);
    println!("cargo::rerun-if-env-changed=ISOBAR_CACHE");
    for option in ["PAGE", "HUGEPAGE", "QUANTUM", "VADDR"] {
        println!("cargo::rerun-if-env-changed=JEMALLOC_SYS_WITH_LG_{option}");
    }
    println!(
        "cargo::rerun-if-changed={}",
        root.join("native/source/Cargo.lock").display()
    );
    println!("cargo::rerun-if-changed={}", script.display());
    // Taken away (a cleared cache), they are made again.
    println!("cargo::rerun-if-changed={dir}/complete");
    println!("cargo::rustc-link-search=native={dir}");
    dir
}

/// Ends the build with `reason`.
pub fn fail(reason: &str) -> ! {
    for line in reason.lines() {
        println!("cargo::error={line}");
    }
    std::process::exit(1)
}

/// Refuses the features in `names` that are switched on.
pub fn refuse(library: &str, names: &[&str]) {
    for feature in names {
        if std::env::var_os(format!("CARGO_FEATURE_{feature}")).is_some() {
            fail(&format!(
                "this {library} is compiled without {}",
                feature.to_lowercase()
            ));
        }
    }
}
