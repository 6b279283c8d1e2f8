//! Round-trip tests of the messages between nodes.

use model::MatchOp;

use super::*;

fn example_joining_node() -> Candidate {
    let node_config = BTreeMap::from([("retention".into(), "15d".into())]);
    Candidate {
        node: NodeId(9),
        name: "a".into(),
        zone: "z".into(),
        address: "h:1".into(),
        node_config,
    }
}

fn example_hello_message() -> Hello {
    Hello {
        from: example_joining_node(),
        phase: Phase::Bootstrapping { cluster_id: 5 },
        expected_nodes: 3,
        view: vec![NodeId(9), NodeId(10)],
        known_addresses: vec!["h:2".into()],
    }
}

#[test]
fn cluster_messages_round_trip_and_truncated_ones_are_rejected() {
    let member = example_joining_node().into_member(1);
    let members = BTreeMap::from([(NodeId(9), member)]);
    let requests = [
        Request::Hello(example_hello_message()),
        Request::Bootstrap(BootstrapAgreement {
            cluster_id: 5,
            initiator: NodeId(9),
            founders: members.clone(),
        }),
        Request::Join {
            candidate: example_joining_node(),
            facts: NodeFacts::default(),
            replaces: true,
        },
        Request::Clock,
        Request::ClusterTime,
        Request::Incarnation,
        Request::Loads,
        Request::PeerRecord(vec![300, 1]),
        Request::Renew {
            candidate: example_joining_node(),
            facts: NodeFacts {
                age: 300,
                incarnation: u64::MAX,
                certificate_until: -1,
            },
            meta_replica: 2,
            is_corrupt: false,
        },
        Request::Renew {
            candidate: example_joining_node(),
            facts: NodeFacts::default(),
            meta_replica: 2,
            is_corrupt: true,
        },
        Request::Digests(vec![(300, -1), (1, 20_000)]),
        Request::DayMismatch {
            replica: 300,
            day: -1,
            hash: u64::MAX,
            from: 7,
        },
        Request::Command(vec![1, 2]),
        Request::Status,
        Request::StatusChanged,
        Request::TransferLeader {
            shard: ShardId(3),
            to: NodeId(9),
        },
        Request::BeginReplacement {
            shard: ShardId(3),
            replacement: Replacement {
                id: u64::MAX,
                tenant: TenantId::anonymous(),
                series: vec![Labels::empty().with_label("a", "b")],
                range: TimeRange {
                    after: -5,
                    until: 7,
                },
            },
        },
        Request::EndReplacement {
            shard: ShardId(3),
            id: 9,
        },
        Request::Delete {
            shard: ShardId(3),
            deletion: Deletion {
                tenant: TenantId::anonymous(),
                selectors: vec![vec![
                    Matcher::new("a", MatchOp::Regex, "b.*").unwrap(),
                    Matcher::new("c", MatchOp::NotEqual, "").unwrap(),
                ]],
                range: TimeRange {
                    after: -5,
                    until: i64::MAX,
                },
            },
        },
        Request::Fence {
            shard: ShardId(3),
            fence: Fence {
                buckets: vec![0, 4095],
                epoch: u64::MAX,
                from: -5,
            },
        },
        Request::Hibernate(vec![HibernationRequest {
            replica: 300,
            term: 2,
            last_index: 70_000,
        }]),
        Request::Compare(vec![ComparisonRequest {
            replica: 300,
            index: 2,
        }]),
        Request::Size(vec![ShardId(300), ShardId(1)]),
        Request::ComparisonResults(vec![
            ComparisonResult {
                replica: 300,
                index: 2,
                verdict: Verdict::Identical,
            },
            ComparisonResult {
                replica: 3,
                index: 2,
                verdict: Verdict::Undecided,
            },
            ComparisonResult {
                replica: 1,
                index: 2,
                verdict: Verdict::Majority {
                    hash: u64::MAX,
                    healthy: vec![2, 3],
                },
            },
        ]),
    ];

    for request in requests {
        let bytes = request.encode();
        assert_eq!(Request::decode(&bytes), Ok(request));
        for cut in 0..bytes.len() {
            assert!(Request::decode(&bytes[..cut]).is_err(), "cut at {cut}");
        }
    }

    let responses = [
        Response::Hello(example_hello_message()),
        Response::Done,
        Response::Rejected("no".into()),
        Response::Removed("gone".into()),
        Response::Clock(-5),
        Response::Incarnation(u64::MAX),
        Response::Loads(vec![(ShardId(300), 1 << 40, 2), (ShardId(1), 0, 0)]),
        Response::PeerRecord(PeerRecord {
            applied_index: 300,
            age: 4,
            is_possibly_stale: true,
            members: members.clone(),
            replicas: vec![ReplicaRecord {
                replica: 300,
                leader_term: 2,
                acknowledged: 3,
                last_led_term: 4,
            }],
        }),
        Response::Joined {
            cluster_id: 1,
            meta_replica: 2,
            members,
        },
        Response::NotLeader(None),
        Response::NotLeader(Some(NodeId(4))),
        Response::CommandResult(true),
        Response::Status(vec![9]),
        Response::Hibernate(vec![300]),
        Response::Compared(vec![(300, u64::MAX), (1, 2)]),
        Response::Size(1 << 40),
        Response::Digests(vec![(
            300,
            -1,
            Digest {
                hash: u64::MAX,
                from: model::LogIndex(2),
                until: model::LogIndex(300),
            },
        )]),
    ];

    for response in responses {
        let bytes = response.encode();
        assert_eq!(Response::decode(&bytes), Some(response));
        for cut in 0..bytes.len() {
            assert_eq!(Response::decode(&bytes[..cut]), None, "cut at {cut}");
        }
    }

    assert!(Request::decode(&[9, 1]).unwrap_err().contains("version 9"));
}

#[test]
fn cluster_messages_have_the_bytes_that_the_release_reads() {
    let encode_v1 = |kind: u8, numbers: &[u64]| {
        let numbers = numbers.iter().flat_map(|number| number.to_le_bytes());
        [1, kind].into_iter().chain(numbers).collect::<Vec<u8>>()
    };

    for (request, bytes) in [
        (
            Request::TransferLeader {
                shard: ShardId(3),
                to: NodeId(9),
            },
            encode_v1(6, &[3, 9]),
        ),
        (
            Request::Compare(vec![ComparisonRequest {
                replica: 7,
                index: 9,
            }]),
            encode_v1(9, &[1, 7, 9]),
        ),
        (Request::Size(vec![ShardId(3)]), encode_v1(11, &[1, 3])),
    ] {
        assert_eq!(
            (request.encode(), Request::decode(&bytes)),
            (bytes, Ok(request))
        );
    }

    for (response, bytes) in [
        (Response::Done, encode_v1(2, &[])),
        (Response::NotLeader(Some(NodeId(9))), encode_v1(5, &[9])),
        (Response::Size(1 << 40), encode_v1(10, &[1 << 40])),
    ] {
        assert_eq!(
            (response.encode(), Response::decode(&bytes)),
            (bytes, Some(response))
        );
    }

    assert_eq!(Request::Clock.encode()[0], 2);
}
