//! Invalid configuration files: a reload returns the error with its position and keeps the previous
//! configuration. A test checks that `docs/internals/bad-input.md` lists every case.

use std::process::Command;

use anyhow::{Result, ensure};
use testkit::node::{Node, binary_path};

/// The maximum growth of peak memory while one invalid file is loaded. Such files come from the
/// operator.
const MAX_GROWTH_KB: u64 = 128 << 10;

const VALID_CONFIG: &str = "scrape_configs: [{job_name: good}]\n";

/// An invalid configuration: its name in the documentation, the file content, and part of the
/// expected error.
struct ConfigCase(&'static str, Vec<u8>, &'static str);

/// Returns a configuration with one scrape job that has `line` as an additional setting.
fn config_with_job(line: &str) -> String {
    format!("scrape_configs:\n  - job_name: x\n    {line}\n")
}

fn invalid_config_cases() -> Vec<ConfigCase> {
    let bomb: String = ('b'..'j')
        .zip('a'..)
        .map(|(name, previous)| {
            format!(
                "{name}: &{name} [{}]\n",
                vec![format!("*{previous}"); 9].join(", ")
            )
        })
        .collect();
    let bomb = format!("a: &a [x, x, x, x, x, x, x, x, x]\n{bomb}");

    let case = |name, text: &str, expected| ConfigCase(name, text.as_bytes().to_vec(), expected);
    vec![
        case(
            "file: aliases that become 9^9 values",
            &bomb,
            "excessive aliasing",
        ),
        case(
            "file: 10,000 nested lists",
            &("[".repeat(10_000) + &"]".repeat(10_000)),
            "exceeded max depth",
        ),
        case(
            "file: a key twice",
            "global: {}\nglobal: {}\n",
            "f.yml:2:1: duplicate mapping key",
        ),
        case(
            "file: an unknown key",
            "nothing: 1\n",
            "f.yml:1:1: field nothing not found",
        ),
        case(
            "file: a tab",
            "global:\n\tscrape_interval: 5s\n",
            "f.yml:2:2: tabs disallowed",
        ),
        case(
            "file: a value of the wrong type",
            "global: 5\n",
            "f.yml:1:9: global must be a mapping",
        ),
        case(
            "file: a duration out of range",
            "global: {scrape_interval: 300000000y}\n",
            "duration out of range",
        ),
        case(
            "file: a negative duration",
            "global: {scrape_interval: -5s}\n",
            "not a valid duration",
        ),
        case(
            "file: a regular expression with a huge repetition",
            &config_with_job("relabel_configs: [{target_label: a, regex: '(a{1000}){1000}'}]"),
            "invalid repeat count",
        ),
        case(
            "file: an unknown relabel action",
            &config_with_job("relabel_configs: [{action: nope}]"),
            "f.yml:3:",
        ),
        case(
            "file: the same job twice",
            "scrape_configs: [{job_name: x}, {job_name: x}]\n",
            "multiple scrape configs with job name",
        ),
        case(
            "file: an alias of itself",
            "a: &a\n  <<: *a\n",
            "f.yml:2:7: anchor value contains itself",
        ),
        case(
            "file: a bracket left open",
            "global: {a\n",
            "f.yml:1:9: unclosed bracket",
        ),
        case(
            "file: a number beyond 64 bits",
            &config_with_job("sample_limit: 99999999999999999999"),
            "must be a non-negative integer",
        ),
        case(
            "file: two ways to authenticate",
            &config_with_job("basic_auth: {username: a}\n    authorization: {credentials: b}"),
            "basic_auth and authorization are configured together",
        ),
        case(
            "file: a password in a target's address",
            &config_with_job("static_configs: [{targets: ['u:p@h:1']}]"),
            "use basic_auth in the job",
        ),
        ConfigCase(
            "file: not UTF-8",
            b"global: {}\n# M\xfcnchen\n".to_vec(),
            "line 2 is not UTF-8",
        ),
        ConfigCase(
            "file: more than 16 MiB",
            vec![b'#'; 17 << 20],
            "more than 16777216",
        ),
    ]
}

#[test]
fn failed_reload_keeps_the_config_and_reports_the_error_position() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("f.yml");
    std::fs::write(&file, VALID_CONFIG)?;
    let flag = format!("--config.file={}", file.display());
    let node = Node::start(&dir.path().join("data"), &[&flag, "--web.enable-lifecycle"])?;
    let reload = || {
        node.client()
            .fetch_status_and_body("POST", "/-/reload", &[], &[])
    };
    let reload_metric = "prometheus_config_last_reload_successful";
    let config_before = node.http_get("/api/v1/status/config")?;

    let mut failures = Vec::new();
    for ConfigCase(name, text, expected) in invalid_config_cases() {
        std::fs::write(&file, text)?;
        node.reset_peak_memory()?;
        let resident = node.memory_kb("VmRSS")?;
        let (code, response) = reload()?;
        let response = String::from_utf8_lossy(&response).into_owned();
        let growth_kb = node.memory_kb("VmHWM")?.saturating_sub(resident);

        if code != 500 || !response.contains(expected) || response.len() > 1_000 {
            failures.push(format!(
                "{name}: {code} {}",
                response.chars().take(300).collect::<String>()
            ));
        }
        if growth_kb > MAX_GROWTH_KB {
            failures.push(format!("{name}: {growth_kb} kB more memory"));
        }
        ensure!(
            node.http_get("/api/v1/status/config")? == config_before,
            "{name}: the active configuration changed"
        );
        ensure!(
            node.http_get("/metrics")?
                .1
                .contains(&format!("\n{reload_metric} 0")),
            "{name}: the failed reload is not in the metrics"
        );
    }
    ensure!(
        failures.is_empty(),
        "{} cases failed:\n{}",
        failures.len(),
        failures.join("\n")
    );

    std::fs::write(&file, VALID_CONFIG)?;
    ensure!(
        reload()?.0 == 200
            && node
                .http_get("/metrics")?
                .1
                .contains(&format!("\n{reload_metric} 1"))
    );
    node.stop()?;
    Ok(())
}

/// An invalid target file or web configuration: its name in the documentation, the file name, the
/// content, and part of the error that `isobar check` prints.
struct FileCase(&'static str, &'static str, &'static [u8], &'static str);

const TARGET_FILE_CASES: [FileCase; 9] = [
    FileCase(
        "targets: a null target group",
        "t.json",
        b"[null]",
        "nil target group item found",
    ),
    FileCase(
        "targets: an unknown key",
        "t.json",
        br#"[{"target": ["a:1"]}]"#,
        "unknown field",
    ),
    FileCase(
        "targets: a truncated list",
        "t.json",
        br#"[{"targets": ["a:1"]}"#,
        "EOF while parsing a list",
    ),
    FileCase(
        "targets: not UTF-8",
        "t.yml",
        b"- targets: ['a:1']\n  labels: {city: Z\xfcrich}\n",
        "line 2 is not UTF-8",
    ),
    FileCase(
        "targets: UTF-16 without a byte-order mark",
        "t.json",
        b"[\0]\0",
        "UTF-16 without a byte-order mark",
    ),
    FileCase(
        "targets: neither JSON nor YAML",
        "t.txt",
        b"a:1",
        "is not valid for file discovery",
    ),
    FileCase(
        "targets: a URL instead of an address",
        "t.yml",
        b"- targets: ['http://a/metrics']",
        "not a valid hostname",
    ),
    FileCase(
        "targets: a password in an address",
        "t.yml",
        b"- targets: ['u:p@a:1']",
        "use basic_auth in the job",
    ),
    FileCase(
        "targets: a label without a name",
        "t.yml",
        b"- {targets: ['a:1'], labels: {'': x}}",
        "not a valid label name",
    ),
];

const WEB_CONFIG_CASES: [FileCase; 6] = [
    FileCase(
        "web: a password instead of a hash",
        "web.yml",
        b"basic_auth_users: {a: secret}",
        "not a bcrypt hash",
    ),
    FileCase(
        "web: a certificate without a key",
        "web.yml",
        b"tls_server_config: {cert: x}",
        "missing one of key or key_file",
    ),
    FileCase(
        "web: no certificate",
        "web.yml",
        b"tls_server_config: {cert: x, key: y}",
        "no certificate in PEM",
    ),
    FileCase(
        "web: a missing file",
        "web.yml",
        b"tls_server_config: {cert_file: x, key: y}",
        "failed to read cert_file",
    ),
    FileCase(
        "web: a header that may not be set",
        "web.yml",
        b"http_server_config: {headers: {Server: x}}",
        "can not be configured",
    ),
    FileCase(
        "web: tenants of an unknown user",
        "web.yml",
        b"isobar: {user_tenants: {a: [b]}}",
        "has no user",
    ),
];

#[test]
fn check_command_reports_invalid_target_files_and_web_configs() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut failures = Vec::new();
    for (FileCase(name, file, text, expected), is_target_file) in TARGET_FILE_CASES
        .iter()
        .map(|row| (row, true))
        .chain(WEB_CONFIG_CASES.iter().map(|row| (row, false)))
    {
        let path = dir.path().join(file);
        std::fs::write(&path, text)?;
        let config = dir.path().join("prometheus.yml");
        std::fs::write(
            &config,
            config_with_job(&format!("file_sd_configs: [{{files: [{file}]}}]")),
        )?;

        let (check, path) = if is_target_file {
            ("config", &config)
        } else {
            ("web-config", &path)
        };
        let output = Command::new(binary_path())
            .args(["check", check])
            .arg(path)
            .output()?;
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        if output.status.code() != Some(1)
            || !stderr.contains(expected)
            || stderr.contains("secret")
        {
            failures.push(format!("{name}: {} {stderr}", output.status));
        }
    }

    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

#[test]
fn auto_reload_loads_a_changed_file() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("f.yml");
    std::fs::write(&file, VALID_CONFIG)?;
    let flag = format!("--config.file={}", file.display());
    let flags = [
        &flag,
        "--config.auto-reload",
        "--config.auto-reload-interval=200ms",
    ];
    let mut node = Node::start(&dir.path().join("data"), &flags)?;
    let config_contains = |n: &Node, text: &str| -> Result<Option<()>> {
        let config = n.get_api_data("/api/v1/status/config")?;
        Ok(config["yaml"]
            .as_str()
            .is_some_and(|yaml| yaml.contains(text))
            .then_some(()))
    };

    std::fs::write(&file, "scrape_configs: [{job_name: better}]\n")?;
    node.wait_for_some("the new file", |n| config_contains(n, "job_name: better"))?;

    std::fs::write(&file, "scrape_configs: [{job_nam: worse}]\n")?;
    node.wait_for_log("did you mean job_name")?;
    ensure!(
        config_contains(&node, "job_name: better")?.is_some(),
        "a broken file changes nothing"
    );
    node.stop()?;
    Ok(())
}

#[test]
fn docs_list_every_invalid_config_case() -> Result<()> {
    let line = |ConfigCase(name, _, expected): &ConfigCase| format!("| {name} | `{expected}` |");
    let file_cases = TARGET_FILE_CASES.iter().chain(&WEB_CONFIG_CASES);
    let file_cases =
        file_cases.map(|FileCase(name, _, _, expected)| format!("| {name} | `{expected}` |"));
    tests::check_docs_page_contains(
        "internals/bad-input.md",
        invalid_config_cases().iter().map(line).chain(file_cases),
    )
}
