//! Encoding of the values that several messages share.

use std::collections::BTreeMap;

use model::{Labels, MatchOp, Matcher, NodeId, ShardId, TenantId, TimeRange};

use crate::codec::{Reader, Writer};
use crate::messages::{Deletion, Hello, PeerRecord, Phase, Replacement, ReplicaRecord};
use crate::meta::members::{Candidate, Member, NodeFacts};

impl Writer {
    pub(super) fn numbers(&mut self, numbers: &[u64]) {
        self.number(numbers.len() as u64);
        numbers.iter().for_each(|number| self.number(*number));
    }

    pub(super) fn candidate(&mut self, candidate: &Candidate) {
        self.number(candidate.node.0);
        for text in [&candidate.name, &candidate.zone, &candidate.address] {
            self.text(text);
        }
        self.number(candidate.own.len() as u64);
        for (key, value) in &candidate.own {
            self.text(key);
            self.text(value);
        }
    }

    pub(super) fn members(&mut self, members: &BTreeMap<NodeId, Member>) {
        self.number(members.len() as u64);
        for (node, member) in members {
            self.number(node.0);
            self.bytes(&member.encode());
        }
    }

    pub(super) fn facts(&mut self, facts: NodeFacts) {
        self.number(facts.age);
        self.number(facts.life);
        self.number(facts.certificate_until.cast_unsigned());
    }

    pub(super) fn known(&mut self, known: &PeerRecord) {
        self.number(known.at);
        self.number(known.age);
        self.byte(u8::from(known.doubts));
        self.members(&known.members);
        self.number(known.replicas.len() as u64);
        for ReplicaRecord { replica, leads, acknowledged, led } in &known.replicas {
            [replica, leads, acknowledged, led].into_iter().for_each(|number| self.number(*number));
        }
    }

    pub(super) fn deletion(&mut self, what: &Deletion) {
        self.text(what.tenant.as_str());
        self.number(what.range.after.cast_unsigned());
        self.number(what.range.until.cast_unsigned());
        self.number(what.selectors.len() as u64);
        for matchers in &what.selectors {
            self.number(matchers.len() as u64);
            for matcher in matchers {
                self.text(matcher.name());
                self.byte(match matcher.op() {
                    MatchOp::Equal => 0,
                    MatchOp::NotEqual => 1,
                    MatchOp::Regex => 2,
                    MatchOp::NotRegex => 3,
                });
                self.text(matcher.value());
            }
        }
    }

    pub(super) fn replacement(&mut self, what: &Replacement) {
        self.number(what.id);
        self.text(what.tenant.as_str());
        self.number(what.range.after.cast_unsigned());
        self.number(what.range.until.cast_unsigned());
        self.number(what.series.len() as u64);
        what.series.iter().for_each(|labels| self.bytes(labels.as_bytes()));
    }

    pub(super) fn hello(&mut self, hello: &Hello) {
        self.candidate(&hello.from);
        let (phase, cluster_id) = match hello.phase {
            Phase::Empty => (0, 0),
            Phase::Forming { cluster_id } => (1, cluster_id),
            Phase::Member { cluster_id } => (2, cluster_id),
        };
        self.byte(phase);
        self.number(cluster_id);
        self.number(hello.expect);
        self.number(hello.view.len() as u64);
        for node in &hello.view {
            self.number(node.0);
        }
        self.number(hello.known.len() as u64);
        for address in &hello.known {
            self.text(address);
        }
    }
}

impl Reader<'_> {
    pub(super) fn numbers(&mut self) -> Option<Vec<u64>> {
        let mut numbers = Vec::new();
        for _ in 0..self.number()? {
            numbers.push(self.number()?);
        }
        Some(numbers)
    }

    pub(super) fn candidate(&mut self) -> Option<Candidate> {
        let node = NodeId(self.number()?);
        let (name, zone, address) = (self.text()?, self.text()?, self.text()?);
        let mut own = BTreeMap::new();
        for _ in 0..self.number()? {
            own.insert(self.text()?, self.text()?);
        }
        Some(Candidate { node, name, zone, address, own })
    }

    pub(super) fn members(&mut self) -> Option<BTreeMap<NodeId, Member>> {
        let mut members = BTreeMap::new();
        for _ in 0..self.number()? {
            members.insert(NodeId(self.number()?), Member::decode(self.bytes()?)?);
        }
        Some(members)
    }

    pub(super) fn facts(&mut self) -> Option<NodeFacts> {
        let (age, life) = (self.number()?, self.number()?);
        Some(NodeFacts { age, life, certificate_until: self.number()?.cast_signed() })
    }

    pub(super) fn known(&mut self) -> Option<PeerRecord> {
        let (at, age, doubts) = (self.number()?, self.number()?, self.byte()? != 0);
        let members = self.members()?;
        let mut replicas = Vec::new();
        for _ in 0..self.number()? {
            let (replica, leads) = (self.number()?, self.number()?);
            replicas.push(ReplicaRecord {
                replica,
                leads,
                acknowledged: self.number()?,
                led: self.number()?,
            });
        }
        Some(PeerRecord { at, age, doubts, members, replicas })
    }

    pub(super) fn hello(&mut self) -> Option<Hello> {
        let from = self.candidate()?;
        let (phase, cluster_id) = (self.byte()?, self.number()?);
        let phase = match phase {
            0 => Phase::Empty,
            1 => Phase::Forming { cluster_id },
            2 => Phase::Member { cluster_id },
            _ => return None,
        };
        let expect = self.number()?;
        let mut view = Vec::new();
        for _ in 0..self.number()? {
            view.push(NodeId(self.number()?));
        }
        let mut known = Vec::new();
        for _ in 0..self.number()? {
            known.push(self.text()?);
        }
        Some(Hello { from, phase, expect, view, known })
    }

    pub(super) fn shard(&mut self) -> Option<ShardId> {
        u32::try_from(self.number()?).ok().map(ShardId)
    }

    pub(super) fn deletion(&mut self) -> Option<Deletion> {
        let tenant = TenantId::new(&self.text()?).ok()?;
        let (after, until) = (self.number()?.cast_signed(), self.number()?.cast_signed());
        let mut selectors = Vec::new();
        for _ in 0..self.number()? {
            let mut matchers = Vec::new();
            for _ in 0..self.number()? {
                let name = self.text()?;
                let op = match self.byte()? {
                    0 => MatchOp::Equal,
                    1 => MatchOp::NotEqual,
                    2 => MatchOp::Regex,
                    3 => MatchOp::NotRegex,
                    _ => return None,
                };
                matchers.push(Matcher::new(&name, op, &self.text()?).ok()?);
            }
            selectors.push(matchers);
        }
        Some(Deletion { tenant, selectors, range: TimeRange { after, until } })
    }

    pub(super) fn replacement(&mut self) -> Option<Replacement> {
        let (id, tenant) = (self.number()?, TenantId::new(&self.text()?).ok()?);
        let range = TimeRange { after: self.number()?.cast_signed(), until: self.number()?.cast_signed() };
        let series = (0..self.number()?).map(|_| Labels::from_canonical(self.bytes()?).ok());
        Some(Replacement { id, tenant, series: series.collect::<Option<_>>()?, range })
    }

    pub(super) fn node(&mut self) -> Option<Option<NodeId>> {
        let node = self.number()?;
        Some((node != 0).then_some(NodeId(node)))
    }
}
