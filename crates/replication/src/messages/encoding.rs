//! Encoding of the values that several messages share.

use std::collections::BTreeMap;

use model::{Labels, MatchOp, Matcher, NodeId, ShardId, TenantId, TimeRange};

use crate::codec::{Reader, Writer};
use crate::messages::{Deletion, Hello, PeerRecord, Phase, Replacement, ReplicaRecord};
use crate::meta::members::{Candidate, Member, NodeFacts};

impl Writer {
    pub(super) fn write_u64_list(&mut self, numbers: &[u64]) {
        self.write_u64(numbers.len() as u64);
        numbers.iter().for_each(|number| self.write_u64(*number));
    }

    pub(super) fn write_node_identity_and_config(&mut self, candidate: &Candidate) {
        self.write_u64(candidate.node.0);
        for text in [&candidate.name, &candidate.zone, &candidate.address] {
            self.write_str(text);
        }
        self.write_u64(candidate.node_config.len() as u64);
        for (key, value) in &candidate.node_config {
            self.write_str(key);
            self.write_str(value);
        }
    }

    pub(super) fn write_cluster_members(&mut self, members: &BTreeMap<NodeId, Member>) {
        self.write_u64(members.len() as u64);
        for (node, member) in members {
            self.write_u64(node.0);
            self.write_bytes(&member.encode());
        }
    }

    pub(super) fn write_node_runtime_info(&mut self, facts: NodeFacts) {
        self.write_u64(facts.age);
        self.write_u64(facts.incarnation);
        self.write_u64(facts.certificate_until.cast_unsigned());
    }

    pub(super) fn write_peer_record(&mut self, record: &PeerRecord) {
        self.write_u64(record.applied_index);
        self.write_u64(record.age);
        self.write_u8(u8::from(record.is_possibly_stale));
        self.write_cluster_members(&record.members);
        self.write_u64(record.replicas.len() as u64);
        for ReplicaRecord {
            replica,
            leader_term,
            acknowledged,
            last_led_term,
        } in &record.replicas
        {
            [replica, leader_term, acknowledged, last_led_term]
                .into_iter()
                .for_each(|number| self.write_u64(*number));
        }
    }

    pub(super) fn write_series_deletion(&mut self, deletion: &Deletion) {
        self.write_str(deletion.tenant.as_str());
        self.write_u64(deletion.range.after.cast_unsigned());
        self.write_u64(deletion.range.until.cast_unsigned());

        self.write_u64(deletion.selectors.len() as u64);
        for matchers in &deletion.selectors {
            self.write_u64(matchers.len() as u64);
            for matcher in matchers {
                self.write_str(matcher.name());
                self.write_u8(match matcher.match_op() {
                    MatchOp::Equal => 0,
                    MatchOp::NotEqual => 1,
                    MatchOp::Regex => 2,
                    MatchOp::NotRegex => 3,
                });
                self.write_str(matcher.value());
            }
        }
    }

    pub(super) fn write_sample_replacement(&mut self, replacement: &Replacement) {
        self.write_u64(replacement.id);
        self.write_str(replacement.tenant.as_str());
        self.write_u64(replacement.range.after.cast_unsigned());
        self.write_u64(replacement.range.until.cast_unsigned());
        self.write_u64(replacement.series.len() as u64);
        replacement
            .series
            .iter()
            .for_each(|labels| self.write_bytes(labels.as_bytes()));
    }

    pub(super) fn write_peer_hello_message(&mut self, hello: &Hello) {
        self.write_node_identity_and_config(&hello.from);
        let (phase, cluster_id) = match hello.phase {
            Phase::Empty => (0, 0),
            Phase::Bootstrapping { cluster_id } => (1, cluster_id),
            Phase::Member { cluster_id } => (2, cluster_id),
        };
        self.write_u8(phase);
        self.write_u64(cluster_id);
        self.write_u64(hello.expected_nodes);

        self.write_u64(hello.view.len() as u64);
        for node in &hello.view {
            self.write_u64(node.0);
        }

        self.write_u64(hello.known_addresses.len() as u64);
        for address in &hello.known_addresses {
            self.write_str(address);
        }
    }
}

impl Reader<'_> {
    pub(super) fn read_u64_list(&mut self) -> Option<Vec<u64>> {
        let mut numbers = Vec::new();
        for _ in 0..self.read_u64()? {
            numbers.push(self.read_u64()?);
        }
        Some(numbers)
    }

    pub(super) fn read_node_identity_and_config(&mut self) -> Option<Candidate> {
        let node = NodeId(self.read_u64()?);
        let name = self.read_string()?;
        let zone = self.read_string()?;
        let address = self.read_string()?;
        let mut settings = BTreeMap::new();
        for _ in 0..self.read_u64()? {
            settings.insert(self.read_string()?, self.read_string()?);
        }
        Some(Candidate {
            node,
            name,
            zone,
            address,
            node_config: settings,
        })
    }

    pub(super) fn read_cluster_members(&mut self) -> Option<BTreeMap<NodeId, Member>> {
        let mut members = BTreeMap::new();
        for _ in 0..self.read_u64()? {
            members.insert(
                NodeId(self.read_u64()?),
                Member::decode(self.read_bytes()?)?,
            );
        }
        Some(members)
    }

    pub(super) fn read_node_runtime_info(&mut self) -> Option<NodeFacts> {
        let age = self.read_u64()?;
        let incarnation = self.read_u64()?;
        Some(NodeFacts {
            age,
            incarnation,
            certificate_until: self.read_u64()?.cast_signed(),
        })
    }

    pub(super) fn read_peer_record(&mut self) -> Option<PeerRecord> {
        let meta_index = self.read_u64()?;
        let age = self.read_u64()?;
        let is_unconfirmed = self.read_u8()? != 0;
        let members = self.read_cluster_members()?;
        let mut replicas = Vec::new();
        for _ in 0..self.read_u64()? {
            let replica = self.read_u64()?;
            let leader_term = self.read_u64()?;
            replicas.push(ReplicaRecord {
                replica,
                leader_term,
                acknowledged: self.read_u64()?,
                last_led_term: self.read_u64()?,
            });
        }
        Some(PeerRecord {
            applied_index: meta_index,
            age,
            is_possibly_stale: is_unconfirmed,
            members,
            replicas,
        })
    }

    pub(super) fn read_peer_hello_message(&mut self) -> Option<Hello> {
        let from = self.read_node_identity_and_config()?;
        let phase = self.read_u8()?;
        let cluster_id = self.read_u64()?;
        let phase = match phase {
            0 => Phase::Empty,
            1 => Phase::Bootstrapping { cluster_id },
            2 => Phase::Member { cluster_id },
            _ => return None,
        };

        let expected_nodes = self.read_u64()?;
        let mut view = Vec::new();
        for _ in 0..self.read_u64()? {
            view.push(NodeId(self.read_u64()?));
        }

        let mut known_addresses = Vec::new();
        for _ in 0..self.read_u64()? {
            known_addresses.push(self.read_string()?);
        }
        Some(Hello {
            from,
            phase,
            expected_nodes,
            view,
            known_addresses,
        })
    }

    pub(super) fn read_shard_id(&mut self) -> Option<ShardId> {
        u32::try_from(self.read_u64()?).ok().map(ShardId)
    }

    pub(super) fn read_series_deletion(&mut self) -> Option<Deletion> {
        let tenant = TenantId::new(&self.read_string()?).ok()?;
        let after = self.read_u64()?.cast_signed();
        let until = self.read_u64()?.cast_signed();

        let mut selectors = Vec::new();
        for _ in 0..self.read_u64()? {
            let mut matchers = Vec::new();
            for _ in 0..self.read_u64()? {
                let name = self.read_string()?;
                let op = match self.read_u8()? {
                    0 => MatchOp::Equal,
                    1 => MatchOp::NotEqual,
                    2 => MatchOp::Regex,
                    3 => MatchOp::NotRegex,
                    _ => return None,
                };
                matchers.push(Matcher::new(&name, op, &self.read_string()?).ok()?);
            }
            selectors.push(matchers);
        }

        Some(Deletion {
            tenant,
            selectors,
            range: TimeRange { after, until },
        })
    }

    pub(super) fn read_sample_replacement(&mut self) -> Option<Replacement> {
        let id = self.read_u64()?;
        let tenant = TenantId::new(&self.read_string()?).ok()?;
        let range = TimeRange {
            after: self.read_u64()?.cast_signed(),
            until: self.read_u64()?.cast_signed(),
        };
        let series =
            (0..self.read_u64()?).map(|_| Labels::from_canonical_bytes(self.read_bytes()?).ok());
        Some(Replacement {
            id,
            tenant,
            series: series.collect::<Option<_>>()?,
            range,
        })
    }

    pub(super) fn read_optional_node_id(&mut self) -> Option<Option<NodeId>> {
        let node = self.read_u64()?;
        Some((node != 0).then_some(NodeId(node)))
    }
}
