//! Flags that the configuration file sets (`isobar.cluster`, `isobar.query`). Their values go
//! through the command-line parsers, so that the file and the command line accept the same values.

use std::collections::BTreeMap;
use std::error::Error as _;

use clap::error::ErrorKind;
use clap::{CommandFactory as _, Parser as _};

use super::ServeFlags;
use super::inactive::find_inactive_flags;
use crate::ConfigSources;
use crate::features::FeatureDefaults;

/// Fails if `value` is not valid for `flag`. Does not resolve host names.
pub(crate) fn validate_command_line_flag_value(flag: &str, value: &str) -> Result<(), String> {
    if flag == "cluster.listen-address" {
        let has_port = value
            .rsplit_once(':')
            .is_some_and(|(_, port)| port.parse::<u16>().is_ok());
        return if has_port {
            Ok(())
        } else {
            Err(format!("{value:?} is not of the form HOST:PORT"))
        };
    }
    match ServeFlags::command()
        .try_get_matches_from(["isobar".to_owned(), format!("--{flag}={value}")])
    {
        Err(error) if error.kind() == ErrorKind::ValueValidation => Err(error
            .source()
            .map_or_else(|| format!("invalid value {value:?}"), ToString::to_string)),
        _ => Ok(()),
    }
}

/// Merges the flag values of the configuration file into `flags`, which were parsed from `args`.
/// Adds the flags and values that have no effect to [`ServeFlags::inactive`].
pub fn merge_flags_from_config_file(
    mut flags: ServeFlags,
    args: &[String],
) -> Result<ServeFlags, String> {
    let Some(path) = flags.config_path() else {
        let is_agent = runs_as_agent(&flags, &BTreeMap::new());
        flags
            .inactive
            .extend(find_inactive_flags(&flags, args, is_agent));
        return Ok(flags);
    };
    let file = path.to_string_lossy();
    #[allow(
        clippy::disallowed_methods,
        reason = "configuration comes from the environment"
    )]
    let env = |name: &str| std::env::var(name).ok();
    let dir = path.parent().unwrap_or("".as_ref());
    let load = |sources: ConfigSources| {
        let text = sources
            .read_file_cached(&path, crate::read_text_file)
            .map_err(|error| format!("{file}: {error}"))?;
        crate::parse_main_config_file(&text, &file, dir, &env, FeatureDefaults::default())
            .map_err(|error| error.to_string())
    };

    // If the file does not load, use the last good configuration. The node reports the error later,
    // when it loads the whole configuration.
    let (loaded, _) = load(ConfigSources::default()).or_else(|error| {
        ConfigSources::load_last_good_config(&flags.data_dir, &path)
            .and_then(|saved| load(saved).ok())
            .ok_or(error)
    })?;
    merge_config_file_values_with_command_line(args, loaded.isobar.flags, &flags)
        .map_err(|error| format!("{file}: {error}"))
}

/// Fails if a node would not start with the flag `values` from the configuration file and an empty
/// command line.
pub fn check_config_file_flags(values: &BTreeMap<&'static str, String>) -> Result<(), String> {
    merge_config_file_values_with_command_line(
        &[],
        values.clone(),
        &ServeFlags::parse_from(["isobar serve"]),
    )
    .map(drop)
}

fn runs_as_agent(command_line: &ServeFlags, file_values: &BTreeMap<&'static str, String>) -> bool {
    let joins_cluster =
        !command_line.cluster.join.is_empty() || file_values.contains_key("cluster.join");
    command_line.agent || (command_line.role == "scrape" && !joins_cluster)
}

fn merge_config_file_values_with_command_line(
    args: &[String],
    values: BTreeMap<&'static str, String>,
    command_line: &ServeFlags,
) -> Result<ServeFlags, String> {
    let is_agent = runs_as_agent(command_line, &values);
    let mut inactive = command_line.inactive.clone();
    inactive.extend(find_inactive_flags(command_line, args, is_agent));
    let mut argv = vec!["isobar serve".to_owned()];
    for (flag, value) in &values {
        let long_flag = format!("--{flag}");
        if args
            .iter()
            .any(|arg| arg.split('=').next() == Some(&long_flag))
        {
            inactive.push(format!(
                "the command line overrides the value for {long_flag} in the configuration file"
            ));
        } else if is_agent && flag.starts_with("cluster.") {
            inactive.push(format!(
                "an agent ignores the value for {long_flag} in the configuration file"
            ));
        } else if *flag == "cluster.insecure" {
            argv.push(long_flag);
        } else {
            argv.push(format!("{long_flag}={value}"));
        }
    }
    argv.extend_from_slice(args);

    let flags = ServeFlags::try_parse_from(argv).map_err(|error| match error.kind() {
        ErrorKind::MissingRequiredArgument => {
            "isobar.cluster: tls_cert_file, tls_key_file and tls_ca_file must be set together"
                .to_owned()
        }
        _ => format!("the isobar block: {error}"),
    })?;
    Ok(ServeFlags {
        file_values: values,
        inactive,
        ..flags
    })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::flags::{Bytes, Millis, ReplicationFactorFlag};

    fn load_config_with_isobar_section(block: &str) -> Result<crate::LoadedConfig, String> {
        crate::load_config_from_str(
            &format!("isobar: {block}"),
            "p.yml",
            Path::new("/etc"),
            &|_| None,
        )
        .map_err(|error| error.to_string())
    }

    fn merge_config_and_command_line_flags(
        block: &str,
        args: &[&str],
    ) -> Result<ServeFlags, String> {
        let command_line = ServeFlags::parse_from(["isobar"].iter().chain(args));
        let args: Vec<String> = args.iter().map(|arg| (*arg).to_owned()).collect();
        merge_config_file_values_with_command_line(
            &args,
            load_config_with_isobar_section(block).unwrap().isobar.flags,
            &command_line,
        )
    }

    #[test]
    fn every_cluster_and_query_key_sets_its_flag() {
        let block = "{cluster: {name: c, listen_address: ':1', advertise_address: 'a:1', join: ['a:1', 'dns+b:2'], bootstrap_expect: 3, \
            replication_factor: 3, shards: 16, insecure: true, secret_file: s, tls_cert_file: c, tls_key_file: k, tls_ca_file: /ca}, \
            query: {timeout: 5s, lookback_delta: 1m, max_memory: 2MiB, max_concurrency: 7, max_text_bytes: 100}}";
        assert_eq!(
            load_config_with_isobar_section(block)
                .unwrap()
                .inactive_keys,
            [""; 0]
        );

        let flags = merge_config_and_command_line_flags(block, &[]).unwrap();
        let cluster = flags.cluster;
        assert_eq!(
            (cluster.name.unwrap(), cluster.advertise.unwrap()),
            ("c".into(), "a:1".into())
        );
        assert_eq!(
            (
                cluster.peer_listen.port(),
                cluster.bootstrap_expect,
                cluster.shards.0
            ),
            (1, 3, Some(16))
        );
        assert_eq!(
            (cluster.replication_factor, cluster.insecure),
            (ReplicationFactorFlag(Some(3)), true)
        );
        assert_eq!(cluster.join, ["a:1", "dns+b:2"]);
        let files = [
            cluster.secret_file,
            cluster.tls_cert,
            cluster.tls_key,
            cluster.tls_ca,
        ]
        .map(Option::unwrap);
        assert_eq!(files, ["/etc/s", "/etc/c", "/etc/k", "/ca"].map(Path::new));

        assert_eq!(
            (flags.query_timeout, flags.lookback),
            (Millis(5_000), Millis(60_000))
        );
        assert_eq!(
            (
                flags.query_memory,
                flags.query_concurrency,
                flags.query_length
            ),
            (Bytes(2 << 20), 7, Bytes(100))
        );
    }

    #[test]
    fn flags_override_the_config_file_and_agents_ignore_its_cluster_settings() {
        let block = "{cluster: {join: 'a:1', shards: 16}, query: {timeout: 5s}}";
        let merged = merge_config_and_command_line_flags(
            block,
            &["--cluster.join", "b:1", "--query.timeout=1s"],
        )
        .unwrap();
        assert_eq!(
            (merged.cluster.join, merged.cluster.shards.0),
            (vec!["b:1".to_owned()], Some(16))
        );
        assert_eq!(
            (merged.query_timeout, merged.query_memory),
            (Millis(1_000), Bytes(1 << 30))
        );
        assert!(
            merge_config_and_command_line_flags(block, &["--agent"])
                .unwrap()
                .cluster
                .join
                .is_empty()
        );
        assert_eq!(
            merge_config_and_command_line_flags(block, &["--role=scrape"])
                .unwrap()
                .cluster
                .join,
            ["a:1"]
        );
        assert_eq!(
            merge_config_and_command_line_flags("{cluster: {name: c}}", &["--role=scrape"])
                .unwrap()
                .cluster
                .name,
            None
        );
    }

    #[test]
    fn invalid_flag_values_in_the_config_file_are_rejected() {
        for key in [
            "shards: 0",
            "replication_factor: 2",
            "join: [a]",
            "listen_address: a",
            "bootstrap_expect: x",
        ] {
            let error =
                load_config_with_isobar_section(&format!("{{cluster: {{{key}}}}}")).unwrap_err();
            assert!(error.starts_with("p.yml:1:"), "{key}: {error}");
        }
        let values = load_config_with_isobar_section("{cluster: {tls_cert_file: c}}")
            .unwrap()
            .isobar
            .flags;
        assert!(
            check_config_file_flags(&values)
                .unwrap_err()
                .ends_with("must be set together")
        );
    }

    #[test]
    fn query_keys_take_effect_or_are_rejected() {
        for (size, bytes) in [("0", "0"), ("64MiB", "67108864")] {
            let section = format!("{{query: {{cache_size: {size}}}}}");
            let values = load_config_with_isobar_section(&section)
                .unwrap()
                .isobar
                .flags;
            assert_eq!(values["query.cache-size"], bytes);
            check_config_file_flags(&values).unwrap();
        }
        for key in [
            "split_interval",
            "cache_max_freshness",
            "max_series",
            "partial_response",
            "max_memory",
            "max_concurrency",
            "max_text_bytes",
        ] {
            let section = format!("{{query: {{{key}: 0}}}}");
            let error = load_config_with_isobar_section(&section).unwrap_err();
            assert!(error.contains(key), "{error}");
        }
    }
}
