//! `--role`: a node's roles in its cluster. Every node serves queries.

use config::flags::ServeFlags;

/// What a node does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Roles {
    /// Holds copies of shards.
    pub(super) store: bool,
    /// Scrapes targets.
    pub(super) scrape: bool,
    /// Evaluates rules.
    pub(super) rule: bool,
    /// Groups alerts and sends notifications.
    pub(super) alert: bool,
    /// Belongs to no cluster: it only scrapes and sends on.
    pub(super) agent: bool,
}

impl Roles {
    /// Without a cluster to join, such a node is a standalone frontend.
    pub(super) fn only_queries(self) -> bool {
        !(self.store || self.scrape || self.rule || self.alert || self.agent)
    }

    /// What the flags say. The error names the flag.
    pub(super) fn of(flags: &ServeFlags) -> Result<Self, String> {
        let joins = !flags.cluster.join.is_empty();
        let mut roles = Self { store: false, scrape: false, rule: false, alert: false, agent: flags.agent };
        for word in flags.role.split(',').map(str::trim) {
            match word {
                "all" => roles = Self { store: true, scrape: true, rule: true, alert: true, ..roles },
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
        roles.agent |= flags.role == "scrape" && !joins;
        if roles.agent && joins {
            return Err("--cluster.join: an agent belongs to no cluster and sends samples with remote_write; to scrape for a cluster, \
                 use --role=scrape instead of --agent"
                .to_owned());
        }
        if !roles.agent && !roles.store && !joins && !roles.only_queries() {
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

    fn roles(args: &[&str]) -> Result<Roles, String> {
        let all = std::iter::once("isobar").chain(args.iter().copied());
        Roles::of(&ServeFlags::try_parse_from(all).unwrap())
    }

    #[test]
    fn roles_are_a_list_of_words() {
        let all = Roles { store: true, scrape: true, rule: true, alert: true, agent: false };
        assert_eq!(roles(&[]), Ok(all));
        assert_eq!(
            roles(&["--role=store,query"]),
            Ok(Roles { scrape: false, rule: false, alert: false, ..all })
        );
        let join = "--cluster.join=h:9095";
        let none = Roles { store: false, scrape: false, rule: false, alert: false, agent: false };
        assert_eq!(roles(&["--role=scrape", join]), Ok(Roles { scrape: true, ..none }));
        assert_eq!(roles(&["--role=query", join]), Ok(none));
        assert!(roles(&["--role=scrape"]).unwrap().agent && roles(&["--agent"]).unwrap().agent);
        for (args, part) in [
            (&["--agent", join][..], "instead of --agent"),
            (&["--role=query,rule"], "must join storage nodes"),
            (&["--role=store,ruler"], "\"ruler\" is not one of"),
        ] {
            let error = roles(args).unwrap_err();
            assert!(error.contains(part), "{error}");
        }
    }
}
