//! Configuration files that are invalid: a reload returns the error and its position, and everything stays as
//! it was. `docs/internals/bad-input.md` has these rows; a test compares them.

use std::process::Command;

use anyhow::{Result, ensure};
use tests::node::{Node, binary};

/// Memory that one bad file, which is the operator's, may take at its highest.
const MAX_GROWTH_KB: u64 = 128 << 10;

const GOOD: &str = "scrape_configs: [{job_name: good}]\n";

/// Its name in the documentation, the file, and words of the answer.
struct Row(&'static str, Vec<u8>, &'static str);

/// A job with a line of its own.
fn job(line: &str) -> String {
    format!("scrape_configs:\n  - job_name: x\n    {line}\n")
}

fn rows() -> Vec<Row> {
    let bomb: String = ('b'..'j')
        .zip('a'..)
        .map(|(name, before)| format!("{name}: &{name} [{}]\n", vec![format!("*{before}"); 9].join(", ")))
        .collect();
    let bomb = format!("a: &a [x, x, x, x, x, x, x, x, x]\n{bomb}");
    let row = |name, text: &str, words| Row(name, text.as_bytes().to_vec(), words);
    vec![
        row("file: aliases that become 9^9 values", &bomb, "excessive aliasing"),
        row("file: 10,000 nested lists", &("[".repeat(10_000) + &"]".repeat(10_000)), "exceeded max depth"),
        row("file: a key twice", "global: {}\nglobal: {}\n", "f.yml:2:1: duplicate mapping key"),
        row("file: an unknown key", "nothing: 1\n", "f.yml:1:1: field nothing not found"),
        row("file: a tab", "global:\n\tscrape_interval: 5s\n", "f.yml:2:2: tabs disallowed"),
        row("file: a value of the wrong type", "global: 5\n", "f.yml:1:9: global must be a mapping"),
        row(
            "file: a duration out of range",
            "global: {scrape_interval: 300000000y}\n",
            "duration out of range",
        ),
        row("file: a negative duration", "global: {scrape_interval: -5s}\n", "not a valid duration"),
        row(
            "file: a regular expression with a huge repetition",
            &job("relabel_configs: [{target_label: a, regex: '(a{1000}){1000}'}]"),
            "invalid repeat count",
        ),
        row("file: an unknown relabel action", &job("relabel_configs: [{action: nope}]"), "f.yml:3:"),
        row(
            "file: the same job twice",
            "scrape_configs: [{job_name: x}, {job_name: x}]\n",
            "multiple scrape configs with job name",
        ),
        row("file: an alias of itself", "a: &a\n  <<: *a\n", "f.yml:2:7: anchor value contains itself"),
        row("file: a bracket left open", "global: {a\n", "f.yml:1:9: unclosed bracket"),
        row(
            "file: a number beyond 64 bits",
            &job("sample_limit: 99999999999999999999"),
            "must be a non-negative integer",
        ),
        row(
            "file: two ways to authenticate",
            &job("basic_auth: {username: a}\n    authorization: {credentials: b}"),
            "basic_auth and authorization are configured together",
        ),
        row(
            "file: a password in a target's address",
            &job("static_configs: [{targets: ['u:p@h:1']}]"),
            "use basic_auth in the job",
        ),
        Row("file: not UTF-8", b"global: {}\n# M\xfcnchen\n".to_vec(), "line 2 is not UTF-8"),
        Row("file: more than 16 MiB", vec![b'#'; 17 << 20], "more than 16777216"),
    ]
}

#[test]
fn a_bad_file_changes_nothing_and_says_where_it_is_wrong() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let file = folder.path().join("f.yml");
    std::fs::write(&file, GOOD)?;
    let flag = format!("--config.file={}", file.display());
    let node = Node::start(&folder.path().join("data"), &[&flag, "--web.enable-lifecycle"])?;
    let reload = || node.client().request("POST", "/-/reload", &[], &[]);
    let last = "prometheus_config_last_reload_successful";
    let before = node.get("/api/v1/status/config")?;
    let mut wrong = Vec::new();
    for Row(name, text, words) in rows() {
        std::fs::write(&file, text)?;
        node.reset_highest_memory()?;
        let resident = node.memory_kb("VmRSS")?;
        let (code, answer) = reload()?;
        let answer = String::from_utf8_lossy(&answer).into_owned();
        let grown = node.memory_kb("VmHWM")?.saturating_sub(resident);
        if code != 500 || !answer.contains(words) || answer.len() > 1_000 {
            wrong.push(format!("{name}: {code} {}", answer.chars().take(300).collect::<String>()));
        }
        if grown > MAX_GROWTH_KB {
            wrong.push(format!("{name}: {grown} kB more memory"));
        }
        ensure!(node.get("/api/v1/status/config")? == before, "{name}: another configuration is in force");
        ensure!(node.get("/metrics")?.1.contains(&format!("\n{last} 0")), "{name}: not in the metrics");
    }
    ensure!(wrong.is_empty(), "{} rows:\n{}", wrong.len(), wrong.join("\n"));
    std::fs::write(&file, GOOD)?;
    ensure!(reload()?.0 == 200 && node.get("/metrics")?.1.contains(&format!("\n{last} 1")));
    node.stop()?;
    Ok(())
}

/// A file that a configuration names, or one with users and certificates: its name in the documentation, its own, what it
/// holds, and words of `isobar check`.
struct Named(&'static str, &'static str, &'static [u8], &'static str);

const OF_TARGETS: [Named; 9] = [
    Named("targets: a null target group", "t.json", b"[null]", "nil target group item found"),
    Named("targets: an unknown key", "t.json", br#"[{"target": ["a:1"]}]"#, "unknown field"),
    Named("targets: a truncated list", "t.json", br#"[{"targets": ["a:1"]}"#, "EOF while parsing a list"),
    Named(
        "targets: not UTF-8",
        "t.yml",
        b"- targets: ['a:1']\n  labels: {city: Z\xfcrich}\n",
        "line 2 is not UTF-8",
    ),
    Named(
        "targets: UTF-16 without a byte-order mark",
        "t.json",
        b"[\0]\0",
        "UTF-16 without a byte-order mark",
    ),
    Named("targets: neither JSON nor YAML", "t.txt", b"a:1", "is not valid for file discovery"),
    Named(
        "targets: a URL instead of an address",
        "t.yml",
        b"- targets: ['http://a/metrics']",
        "not a valid hostname",
    ),
    Named(
        "targets: a password in an address",
        "t.yml",
        b"- targets: ['u:p@a:1']",
        "use basic_auth in the job",
    ),
    Named(
        "targets: a label without a name",
        "t.yml",
        b"- {targets: ['a:1'], labels: {'': x}}",
        "not a valid label name",
    ),
];

const OF_THE_WEB: [Named; 6] = [
    Named(
        "web: a password instead of a hash",
        "web.yml",
        b"basic_auth_users: {a: secret}",
        "not a bcrypt hash",
    ),
    Named(
        "web: a certificate without a key",
        "web.yml",
        b"tls_server_config: {cert: x}",
        "missing one of key or key_file",
    ),
    Named("web: no certificate", "web.yml", b"tls_server_config: {cert: x, key: y}", "no certificate in PEM"),
    Named(
        "web: a missing file",
        "web.yml",
        b"tls_server_config: {cert_file: x, key: y}",
        "failed to read cert_file",
    ),
    Named(
        "web: a header that may not be set",
        "web.yml",
        b"http_server_config: {headers: {Server: x}}",
        "can not be configured",
    ),
    Named("web: tenants of an unknown user", "web.yml", b"isobar: {user_tenants: {a: [b]}}", "has no user"),
];

#[test]
fn checks_find_what_is_wrong_with_other_files() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut wrong = Vec::new();
    for (Named(name, file, text, words), of_targets) in
        OF_TARGETS.iter().map(|row| (row, true)).chain(OF_THE_WEB.iter().map(|row| (row, false)))
    {
        let path = folder.path().join(file);
        std::fs::write(&path, text)?;
        let config = folder.path().join("prometheus.yml");
        std::fs::write(&config, job(&format!("file_sd_configs: [{{files: [{file}]}}]")))?;
        let (check, path) = if of_targets { ("config", &config) } else { ("web-config", &path) };
        let checked = Command::new(binary()).args(["check", check]).arg(path).output()?;
        let said = String::from_utf8_lossy(&checked.stderr).into_owned();
        if checked.status.code() != Some(1) || !said.contains(words) || said.contains("secret") {
            wrong.push(format!("{name}: {} {said}", checked.status));
        }
    }
    ensure!(wrong.is_empty(), "{}", wrong.join("\n"));
    Ok(())
}

#[test]
fn a_file_that_changes_is_loaded_again_where_that_is_wanted() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let file = folder.path().join("f.yml");
    std::fs::write(&file, GOOD)?;
    let flag = format!("--config.file={}", file.display());
    let flags = [&flag, "--config.auto-reload", "--config.auto-reload-interval=200ms"];
    let mut node = Node::start(&folder.path().join("data"), &flags)?;
    let has = |n: &Node, name: &str| -> Result<Option<()>> {
        let shown = n.api("/api/v1/status/config")?;
        Ok(shown["yaml"].as_str().is_some_and(|yaml| yaml.contains(name)).then_some(()))
    };
    let patience = std::time::Duration::from_secs(30);
    std::fs::write(&file, "scrape_configs: [{job_name: better}]\n")?;
    node.eventually(patience, "the new file", |n| has(n, "job_name: better"))?;
    std::fs::write(&file, "scrape_configs: [{job_nam: worse}]\n")?;
    node.wait_for("did you mean job_name")?;
    ensure!(has(&node, "job_name: better")?.is_some(), "a broken file changes nothing");
    node.stop()?;
    Ok(())
}

#[test]
fn the_documentation_has_every_row() -> Result<()> {
    let line = |Row(name, _, words): &Row| format!("| {name} | `{words}` |");
    let named = OF_TARGETS.iter().chain(&OF_THE_WEB);
    let named = named.map(|Named(name, _, _, words)| format!("| {name} | `{words}` |"));
    tests::documented("internals/bad-input.md", rows().iter().map(line).chain(named))
}
