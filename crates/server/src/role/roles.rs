//! `--role`: a node's roles in its cluster. Every node serves queries.

use config::flags::ServeFlags;

/// The roles of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Roles {
    /// Whether the node stores replicas of shards.
    pub(super) store: bool,
    /// Whether the node scrapes targets.
    pub(super) scrape: bool,
    /// Whether the node evaluates rules.
    pub(super) rule: bool,
    /// Whether the node groups alerts and sends notifications.
    pub(super) alert: bool,
    /// Whether the node is an agent, which belongs to no cluster and only scrapes and forwards
    /// samples.
    pub(super) agent: bool,
}

impl Roles {
    /// Returns whether the node only serves queries. Without a cluster to join, such a node is a
    /// standalone frontend.
    pub(super) fn is_query_only(self) -> bool {
        !(self.store || self.scrape || self.rule || self.alert || self.agent)
    }

    /// Derives the roles from the flags. The error names the offending flag.
    pub(super) fn from_flags(flags: &ServeFlags) -> Result<Self, String> {
        let joins_cluster = !flags.cluster.join.is_empty();
        let mut roles = Self {
            store: false,
            scrape: false,
            rule: false,
            alert: false,
            agent: flags.agent,
        };
        for word in flags.role.split(',').map(str::trim) {
            match word {
                "all" => {
                    roles = Self {
                        store: true,
                        scrape: true,
                        rule: true,
                        alert: true,
                        ..roles
                    }
                }
                "store" => roles.store = true,
                "scrape" => roles.scrape = true,
                "rule" => roles.rule = true,
                "alert" => roles.alert = true,
                "query" => {}
                other => {
                    return Err(format!(
                        "--role={}: {other:?} is not one of all, store, scrape, query, rule and alert",
                        flags.role
                    ));
                }
            }
        }

        roles.agent |= flags.role == "scrape" && !joins_cluster;
        if roles.agent && joins_cluster {
            return Err("--cluster.join: an agent belongs to no cluster and sends samples with remote_write; to scrape for a cluster, \
                 use --role=scrape instead of --agent"
                .to_owned());
        }

        if !roles.agent && !roles.store && !joins_cluster && !roles.is_query_only() {
            return Err(format!(
                "--role={}: a node that stores no data must join storage nodes: set --cluster.join",
                flags.role
            ));
        }
        Ok(roles)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser as _;

    fn parse_roles(args: &[&str]) -> Result<Roles, String> {
        let command_line = std::iter::once("isobar").chain(args.iter().copied());
        Roles::from_flags(&ServeFlags::try_parse_from(command_line).unwrap())
    }

    #[test]
    fn role_flag_is_parsed_and_invalid_combinations_are_rejected() {
        let all = Roles {
            store: true,
            scrape: true,
            rule: true,
            alert: true,
            agent: false,
        };
        assert_eq!(parse_roles(&[]), Ok(all));
        assert_eq!(
            parse_roles(&["--role=store,query"]),
            Ok(Roles {
                scrape: false,
                rule: false,
                alert: false,
                ..all
            })
        );

        let join = "--cluster.join=h:9095";
        let none = Roles {
            store: false,
            scrape: false,
            rule: false,
            alert: false,
            agent: false,
        };
        assert_eq!(
            parse_roles(&["--role=scrape", join]),
            Ok(Roles {
                scrape: true,
                ..none
            })
        );
        assert_eq!(parse_roles(&["--role=query", join]), Ok(none));
        assert!(
            parse_roles(&["--role=scrape"]).unwrap().agent
                && parse_roles(&["--agent"]).unwrap().agent
        );

        for (args, expected) in [
            (&["--agent", join][..], "instead of --agent"),
            (&["--role=query,rule"], "must join storage nodes"),
            (&["--role=store,ruler"], "\"ruler\" is not one of"),
        ] {
            let error = parse_roles(args).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
