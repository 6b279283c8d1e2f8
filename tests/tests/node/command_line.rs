//! Tests the behaviour common to all commands, a node's startup log, and the settings that a node
//! takes from its configuration file.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use testkit::node::{Node, binary_path};

/// Runs `isobar` with `args` and returns the exit code, standard output and standard error.
fn run_isobar(args: &[&str]) -> Result<(Option<i32>, String, String)> {
    let output = Command::new(binary_path()).args(args).output()?;
    Ok((
        output.status.code(),
        String::from_utf8(output.stdout)?,
        String::from_utf8(output.stderr)?,
    ))
}

#[test]
fn every_command_prints_help() -> Result<()> {
    let top_commands = "serve,query,alert,cluster,federation,check,check config,check metrics,check rules,check web-config,test,test rules,\
                 backfill,backfill rules,tsdb,tsdb check-bucket,tsdb dump,tsdb salvage,version";
    let mut pending: Vec<String> = top_commands.split(',').map(str::to_owned).collect();
    let mut checked = 0;

    while let Some(command) = pending.pop() {
        let args: Vec<&str> = command.split(' ').chain(["--help"]).collect();
        let (code, help, error) = run_isobar(&args)?;
        ensure!(
            code == Some(0) && error.is_empty(),
            "{command}: {code:?} {error}"
        );
        ensure!(
            help.contains(&format!("isobar {}", args[0])),
            "{command}: {help}"
        );
        ensure!(
            help.contains("--server") == help.contains("--http.config.file"),
            "{command}: {help}"
        );
        let listed = help.lines().skip_while(|line| *line != "Commands:").skip(1);
        let names = listed
            .take_while(|line| !line.is_empty())
            .filter_map(|line| line.split_whitespace().next());
        pending.extend(
            names
                .filter(|name| *name != "help")
                .map(|name| format!("{command} {name}")),
        );
        checked += 1;
    }
    ensure!(checked > 40, "only {checked} commands were found");
    Ok(())
}

#[test]
fn every_command_authenticates_with_the_common_flags_and_its_legacy_flags() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let write_file = |name: &str, text: &str| {
        let path = dir.path().join(name);
        std::fs::write(&path, text).map(|()| path.display().to_string())
    };
    let web = write_file(
        "web.yml",
        &format!(
            "basic_auth_users: {{alice: \"{}\"}}",
            bcrypt::hash("secret", 4)?
        ),
    )?;
    let client = write_file(
        "client.yml",
        "basic_auth: {username: alice, password: secret}",
    )?;
    let rules = write_file(
        "rules.yml",
        "groups: [{name: g, rules: [{record: r, expr: up}]}]",
    )?;

    let flags = [
        "--config.file=/dev/null",
        "--web.enable-admin-api",
        "--web.config.file",
        &web,
    ];
    let mut node = Node::start(&dir.path().join("data"), &flags)?;
    let started = node
        .read_log()
        .iter()
        .find(|line| line.contains("starting Isobar"))
        .context("the startup line")?;
    let url = started.split_once("url=").context("the URL")?.1.to_owned();

    for command in [
        "query instant --server URL -1",
        "query --server=URL -o json range 1",
        "query series --match=up --server=URL",
        "query labels job --server URL",
        "query instant URL --time=1 1",
        "alert query --server URL",
        "alert --alertmanager.url=URL silence query",
        "cluster status --server URL",
        "federation status --server URL",
        "backfill rules --server URL --start=1 --end=2 RULES",
        "backfill rules --url URL --start=1 --end=2 RULES",
    ] {
        let filled: Vec<String> = command
            .split(' ')
            .map(|word| word.replace("URL", &url).replace("RULES", &rules))
            .collect();
        let mut args: Vec<&str> = filled.iter().map(String::as_str).collect();
        let (code, _, error) = run_isobar(&args)?;
        ensure!(
            code == Some(1),
            "{command} without a password: {code:?} {error}"
        );
        args.extend(["--http.config.file", &client]);
        let (code, _, error) = run_isobar(&args)?;
        ensure!(code == Some(0), "{command}: {code:?} {error}");
    }
    Ok(())
}

#[test]
fn a_node_logs_its_settings_and_takes_flags_from_the_configuration_file() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("prometheus.yml");
    let data = dir.path().join("data");
    std::fs::write(
        &file,
        "isobar: {cluster: {shards: 3}, query: {max_text_bytes: 20, timeout: 7s}}",
    )?;
    let mut node = Node::start(&data, &["--query.timeout=9s"])?;

    let data_dir = format!("data_dir={}", data.display());
    for parts in [
        &[
            "starting Isobar",
            "version=",
            "config_file=prometheus.yml",
            &data_dir,
            "url=http://127.0.0.1:",
        ][..],
        &["retention policy", "retention=15d"],
        &["the command line overrides", "--query.timeout"],
    ] {
        let log = node.read_log();
        ensure!(
            log.iter()
                .any(|line| parts.iter().all(|part| line.contains(part))),
            "{parts:?}: {log:#?}"
        );
    }

    let flags = node.get_api_data("/api/v1/status/flags")?;
    ensure!(
        flags["cluster.shards"] == "3" && flags["query.timeout"] == "9s",
        "{flags}"
    );
    ensure!(node.query_value("vector(1)", None)? == Some(1.0));
    ensure!(
        node.query_value("vector(1)+vector(1)+vector(1)", None)
            .is_err(),
        "max_text_bytes has no effect"
    );

    std::fs::write(&file, "isobar: {cluster: {shards: 4}}")?;
    node.send_signal("HUP")?;
    node.wait_for_log("take effect only after a restart")?;
    node.wait_for_some("the change is listed as not active", |node| {
        Ok(node
            .http_get("/api/v1/status/not_active")?
            .1
            .contains("--cluster.shards")
            .then_some(()))
    })?;
    Ok(())
}
