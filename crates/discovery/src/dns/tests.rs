//! Look-ups against a server on loopback that speaks UDP and TCP.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, UdpSocket};

use super::message::{question, reply};
use super::*;
use crate::meta_labels::shown;

/// The data of a record: its type and bytes; names are written out.
type Data = (u16, Vec<u8>);

fn name(text: &str) -> Vec<u8> {
    let mut out = Vec::new();
    for label in text.split('.').filter(|label| !label.is_empty()) {
        out.push(label.len() as u8);
        out.extend(label.as_bytes());
    }
    out.push(0);
    out
}

fn srv(port: u16, target: &str) -> Data {
    (33, [&[0, 1, 0, 2], port.to_be_bytes().as_slice(), &name(target)].concat())
}

/// An answer to `asked`: each record is of the name in the question, which a pointer says.
fn answer(asked: &[u8], flags: u16, records: &[Data]) -> Vec<u8> {
    let question_end = 12 + asked[12..].iter().position(|byte| *byte == 0).unwrap() + 5;
    let mut out = asked[..2].to_vec();
    for field in [0x8000 | flags, 1, records.len() as u16, 0, 0] {
        out.extend(field.to_be_bytes());
    }
    out.extend(&asked[12..question_end]);
    for (kind, data) in records {
        out.extend([0xc0, 12]);
        out.extend(kind.to_be_bytes());
        out.extend([0, 1, 0, 0, 0, 9]);
        out.extend((data.len() as u16).to_be_bytes());
        out.extend(data);
    }
    out
}

/// What the server says of the first label that is asked for.
fn respond(asked: &[u8], is_tcp: bool) -> Vec<u8> {
    let label = &asked[13..13 + usize::from(asked[12])];
    let is_whole = asked.windows(4).any(|part| part == b"\x03org");
    match label {
        b"web" if is_whole => {
            answer(asked, 0, &[(5, name("x.org")), (1, vec![10, 0, 0, 1]), (1, vec![10, 0, 0, 2])])
        }
        b"six" => answer(asked, 0, &[(28, [&[0xfd; 1], [0; 14].as_slice(), &[1]].concat())]),
        b"_srv" => answer(asked, 0, &[srv(8080, "a.x.org"), srv(81, "b.x.org")]),
        b"mail" => answer(asked, 0, &[(15, [&[0, 10], name("mx.x.org").as_slice()].concat())]),
        b"zone" => answer(asked, 0, &[(2, name("ns.x.org"))]),
        b"large" if !is_tcp => answer(asked, 0x0200, &[]),
        b"large" => answer(asked, 0, &vec![(1, vec![10, 0, 0, 9]); 2000]),
        b"broken" => answer(asked, 2, &[]),
        _ => answer(asked, 3, &[]),
    }
}

async fn server() -> SocketAddr {
    let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = tcp.local_addr().unwrap();
    let udp = UdpSocket::bind(address).await.unwrap();
    tokio::spawn(async move {
        let mut buffer = [0; 512];
        while let Ok((len, from)) = udp.recv_from(&mut buffer).await {
            // Somebody guesses first.
            let mut forged = respond(b"\0\0\x01\0\0\x01\0\0\0\0\0\0\x05other\0\0\x01\0\x01", false);
            forged[..2].copy_from_slice(&buffer[..2]);
            udp.send_to(&forged, from).await.unwrap();
            udp.send_to(&respond(&buffer[..len], false), from).await.unwrap();
        }
    });
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = tcp.accept().await {
            let mut asked = vec![0; usize::from(stream.read_u16().await.unwrap())];
            stream.read_exact(&mut asked).await.unwrap();
            let answer = respond(&asked, true);
            stream.write_u16(answer.len() as u16).await.unwrap();
            stream.write_all(&answer).await.unwrap();
        }
    });
    address
}

async fn check(kind: RecordType, names: &[&str], want: &str) {
    let mut resolver = Resolver::parse("search none.org x.org\noptions ndots:2 timeout:20");
    resolver.servers = vec![server().await];
    let dns = Dns { names: names.iter().map(|name| (*name).to_owned()).collect(), kind, port: 9100 };
    let parts = dns.asked(&resolver).await;
    let text = parts
        .into_iter()
        .map(|(_, outcome)| outcome.map_or_else(|e| format!("{e}\n"), |found| shown(&found)));
    assert_eq!(text.collect::<String>(), want);
}

#[tokio::test]
async fn records_become_targets() {
    check(RecordType::A, &["web"], "10.0.0.1:9100 dns_name=web\n10.0.0.2:9100 dns_name=web\n").await;
    check(RecordType::Aaaa, &["six."], "[fd00::1]:9100 dns_name=six.\n").await;
    check(RecordType::Mx, &["mail"], "mx.x.org:9100 dns_mx_record_target=mx.x.org. dns_name=mail\n").await;
    check(RecordType::Ns, &["zone"], "ns.x.org:9100 dns_name=zone dns_ns_record_target=ns.x.org.\n").await;
    check(
        RecordType::Srv,
        &["_srv._tcp.x.org"],
        "a.x.org:8080 dns_name=_srv._tcp.x.org dns_srv_record_port=8080 dns_srv_record_target=a.x.org.\n\
         b.x.org:81 dns_name=_srv._tcp.x.org dns_srv_record_port=81 dns_srv_record_target=b.x.org.\n",
    )
    .await;
    check(RecordType::A, &["large"], &"10.0.0.9:9100 dns_name=large\n".repeat(2000)).await;
}

#[tokio::test]
async fn a_name_that_does_not_exist_has_none_and_a_failure_is_told() {
    check(RecordType::A, &["gone"], "").await;
    let resolver = Resolver { servers: vec![server().await], ..Resolver::parse("options timeout:20") };
    let dns = Dns { names: vec!["broken".into()], kind: RecordType::A, port: 1 };
    let error = dns.asked(&resolver).await.remove(0).1.unwrap_err().to_string();
    assert!(error.starts_with("could not resolve \"broken\"") && error.contains("code 2"), "{error}");
}

#[test]
fn the_systems_settings_are_read() {
    let text = "# x\nnameserver 10.0.0.10\nnameserver fe80::1%eth0\nsearch a.svc svc\noptions ndots:5 timeout:2 edns0\n";
    let resolver = Resolver::parse(text);
    let servers: Vec<String> = resolver.servers.iter().map(ToString::to_string).collect();
    assert_eq!(servers, ["10.0.0.10:53", "[fe80::1]:53"]);
    assert_eq!((resolver.ndots, resolver.timeout), (5, Duration::from_secs(2)));
    assert_eq!(Resolver::parse("").servers, ["127.0.0.1:53".parse::<SocketAddr>().unwrap()]);
}

#[test]
fn no_answer_breaks_the_reader() {
    let asked = question(7, "web.x.org", RecordType::Srv, true).unwrap();
    assert!(question(7, "a..b", RecordType::A, true).is_err());
    assert!(question(7, &"a.".repeat(200), RecordType::A, true).is_err());
    let good = answer(&asked, 0, &[srv(1, "a.b"), (1, vec![1, 2, 3, 4])]);
    assert_eq!(reply(&good, &asked).unwrap().unwrap().records.len(), 2);
    for len in 0..good.len() {
        assert!(reply(&good[..len], &asked).is_err(), "cut at {len}");
    }
    for at in 0..good.len() {
        for value in [0, 1, 63, 64, 0xc0, 0xff] {
            let mut bad = good.clone();
            bad[at] = value;
            // Whatever it says, it is read or refused.
            let _ = reply(&bad, &asked);
        }
    }
    // A name that refers to itself.
    let mut turning = answer(&asked, 0, &[(2, vec![0xc0, 0])]);
    let at = turning.len() - 2;
    turning[at + 1] = at as u8;
    assert!(reply(&turning, &asked).unwrap_err().contains("later"));
}

#[test]
fn options_accumulate_over_lines_and_the_last_one_wins() {
    let resolver = Resolver::parse("options ndots:2 ndots:5\noptions timeout:3\noptions edns0\n");
    assert_eq!((resolver.ndots, resolver.timeout.as_secs()), (5, 3));
}
