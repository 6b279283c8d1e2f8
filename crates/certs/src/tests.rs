//! Tests of complete in-memory handshakes with the certificates that Go programs accept.

use std::sync::Arc;

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    PublicKeyData as _, SigningKey as _,
};
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::server::danger::ClientCertVerifier;
use rustls::{
    ClientConfig, ClientConnection, ServerConfig, ServerConnection, SupportedProtocolVersion, version,
};

use crate::parsed::Parsed;
use crate::{
    Roots, alternative_names, any_client, any_server, client_verifier, name_of, own_certificate,
    server_verifier,
};

/// A certificate with its key, PEM.
#[derive(Clone)]
struct Pair {
    cert: String,
    key: String,
}

fn params(name: &str, ca: bool) -> CertificateParams {
    let mut params = CertificateParams::new(vec![name.to_owned()]).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    if ca {
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    }
    params
}

/// A certificate that signs itself; with `ca` it says that it may sign others, as `openssl req -x509` has it.
fn own(name: &str, ca: bool) -> Pair {
    let key = KeyPair::generate().unwrap();
    Pair { cert: params(name, ca).self_signed(&key).unwrap().pem(), key: key.serialize_pem() }
}

struct Authority(Issuer<'static, KeyPair>, String);

impl Authority {
    fn new(name: &str) -> Self {
        let key = KeyPair::generate().unwrap();
        let params = params(name, true);
        let pem = params.self_signed(&key).unwrap().pem();
        Self(Issuer::new(params, key), pem)
    }

    fn issue(&self, params: &CertificateParams) -> Pair {
        let key = KeyPair::generate().unwrap();
        Pair { cert: params.signed_by(&key, &self.0).unwrap().pem(), key: key.serialize_pem() }
    }

    /// A certificate of version 1, as `openssl x509 -req` makes it: without extensions. Valid in the years `years`.
    fn issue_first_version(&self, years: [&str; 2]) -> Pair {
        fn element(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
            let content = parts.concat();
            let mut out = vec![tag];
            match content.len() {
                short @ 0..0x80 => out.push(short as u8),
                long => out.extend_from_slice(&[0x82, (long >> 8) as u8, long as u8]),
            }
            out.extend_from_slice(&content);
            out
        }
        let ca = pem(&self.1);
        let parsed = Parsed::new(&ca).unwrap();
        let key = KeyPair::generate().unwrap();
        // ecdsa-with-SHA256
        let algorithm = element(0x30, &[&element(6, &[&[0x2a, 0x86, 0x48, 0xce, 0x3d, 4, 3, 2]])]);
        let time = |year: &str| element(0x18, &[format!("{year}0101000000Z").as_bytes()]);
        let common_name = element(0x30, &[&element(6, &[&[0x55, 4, 3]]), &element(0x0c, &[b"old"])]);
        let body = element(
            0x30,
            &[
                &element(2, &[&[7]]),
                &algorithm,
                parsed.subject(),
                &element(0x30, &[&time(years[0]), &time(years[1])]),
                &element(0x30, &[&element(0x31, &[&common_name])]),
                &key.subject_public_key_info(),
            ],
        );
        let signature = self.0.key().sign(&body).unwrap();
        let der = element(0x30, &[&body, &algorithm, &element(3, &[&[0], &signature])]);
        let text = pem_of(&der);
        Pair { cert: text, key: key.serialize_pem() }
    }
}

fn pem(text: &str) -> Vec<u8> {
    use rustls_pki_types::pem::PemObject as _;
    rustls_pki_types::CertificateDer::from_pem_slice(text.as_bytes()).unwrap().to_vec()
}

fn pem_of(der: &[u8]) -> String {
    const LETTERS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let mut out = String::from("-----BEGIN CERTIFICATE-----\n");
    for three in der.chunks(3) {
        let bits =
            three.iter().fold(0u32, |sum, byte| sum << 8 | u32::from(*byte)) << (8 * (3 - three.len()));
        for at in 0..4 {
            let letter = LETTERS[(bits >> (18 - 6 * at)) as usize & 63];
            out.push(if at <= three.len() { letter.into() } else { '=' });
        }
    }
    out + "\n-----END CERTIFICATE-----\n"
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(aws_lc_rs::default_provider())
}

/// Why the two do not come together, in the words of whoever refuses.
fn handshake(mut client: ClientConnection, mut server: ServerConnection) -> Result<(), String> {
    for _ in 0..20 {
        let mut bytes = Vec::new();
        while client.wants_write() {
            client.write_tls(&mut bytes).unwrap();
        }
        let mut rest = bytes.as_slice();
        while !rest.is_empty() {
            server.read_tls(&mut rest).unwrap();
            server.process_new_packets().map_err(|error| format!("server: {error}"))?;
        }
        let mut bytes = Vec::new();
        while server.wants_write() {
            server.write_tls(&mut bytes).unwrap();
        }
        let mut rest = bytes.as_slice();
        while !rest.is_empty() {
            client.read_tls(&mut rest).unwrap();
            client.process_new_packets().map_err(|error| format!("client: {error}"))?;
        }
        if !client.is_handshaking() && !server.is_handshaking() && !client.wants_write() {
            return Ok(());
        }
    }
    Err("no end".into())
}

const BOTH: [&SupportedProtocolVersion; 2] = [&version::TLS12, &version::TLS13];

/// A client that shows `shown` and trusts everybody, at a server with `verifier`.
fn client_shows(shown: &Pair, verifier: &Arc<dyn ClientCertVerifier>) -> Result<(), String> {
    let server = own("server", false);
    for version in BOTH {
        let provider = provider();
        let config = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[version])
            .unwrap()
            .with_client_cert_verifier(Arc::clone(verifier))
            .with_cert_resolver(own_certificate(&server.cert, &server.key, &provider).unwrap());
        let client = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[version])
            .unwrap()
            .dangerous()
            .with_custom_certificate_verifier(any_server(&provider))
            .with_client_cert_resolver(own_certificate(&shown.cert, &shown.key, &provider).unwrap());
        let client = ClientConnection::new(Arc::new(client), "server".try_into().unwrap()).unwrap();
        handshake(client, ServerConnection::new(Arc::new(config)).unwrap())?;
    }
    Ok(())
}

#[test]
fn clients_as_gos_server_takes_them() {
    let (ca, other) = (Authority::new("ca"), Authority::new("other"));
    let (signs_itself, leaf) = (own("client", true), own("client", false));
    let pinned = other.issue(&params("pinned", false));
    let mut for_servers = params("x", false);
    for_servers.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let file = [&ca.1, &signs_itself.cert, &leaf.cert, &pinned.cert].map(String::as_str).concat();
    let verifier = client_verifier(Roots::from_pem(&file).unwrap(), true, &provider()).unwrap();
    let check = |shown: &Pair| client_shows(shown, &verifier);
    for (good, what) in [
        (ca.issue(&params("x", false)), "signed by an authority"),
        (signs_itself.clone(), "signs itself"),
        (leaf, "signs itself and says that it may not sign"),
        (pinned, "pinned"),
        (ca.issue_first_version(["2020", "2120"]), "of version 1"),
    ] {
        assert_eq!(check(&good), Ok(()), "{what}");
    }
    for (bad, words) in [
        (other.issue(&params("x", false)), "signed by unknown authority"),
        (other.issue_first_version(["2020", "2120"]), "signed by unknown authority"),
        (own("client", true), "signed by unknown authority"),
        (ca.issue_first_version(["2020", "2021"]), "certificate has expired"),
        (ca.issue_first_version(["2119", "2120"]), "certificate is not yet valid"),
        (ca.issue(&for_servers), "incompatible key usage"),
    ] {
        let refused = check(&bad).unwrap_err();
        assert!(refused.contains(words), "{words}: {refused}");
    }
    // The right certificate with another key.
    let stolen = Pair { key: own("x", false).key, ..signs_itself };
    assert_eq!(
        own_certificate(&stolen.cert, &stolen.key, &provider()).unwrap_err(),
        "certificate and key do not match"
    );
    assert_eq!(client_shows(&own("anybody", true), &any_client(true, &provider())), Ok(()));
}

/// A client with `roots` at a server called `name` that shows `shown`.
fn server_shows(shown: &Pair, name: &'static str, roots: &str) -> Result<(), String> {
    for version in BOTH {
        let provider = provider();
        let config = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[version])
            .unwrap()
            .with_no_client_auth()
            .with_cert_resolver(own_certificate(&shown.cert, &shown.key, &provider).unwrap());
        let verifier = match roots {
            "" => any_server(&provider),
            pem => server_verifier(Roots::from_pem(pem).unwrap(), &provider).unwrap(),
        };
        let client = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[version])
            .unwrap()
            .dangerous()
            .with_custom_certificate_verifier(verifier)
            .with_no_client_auth();
        let client = ClientConnection::new(Arc::new(client), name.try_into().unwrap()).unwrap();
        handshake(client, ServerConnection::new(Arc::new(config)).unwrap())?;
    }
    Ok(())
}

#[test]
fn servers_as_gos_client_takes_them() {
    let ca = Authority::new("ca");
    let (signs_itself, by_address) = (own("a.example", true), own("127.0.0.1", true));
    let old = ca.issue_first_version(["2020", "2120"]);
    let wild = own("*.example", true);
    assert_eq!(server_shows(&signs_itself, "a.example", &signs_itself.cert), Ok(()));
    assert_eq!(server_shows(&by_address, "127.0.0.1", &by_address.cert), Ok(()));
    assert_eq!(server_shows(&wild, "b.example", &wild.cert), Ok(()));
    assert_eq!(server_shows(&ca.issue(&params("a.example", false)), "a.example", &ca.1), Ok(()));
    assert_eq!(server_shows(&old, "whatever", ""), Ok(()));
    for (shown, name, roots, words) in [
        (&signs_itself, "b.example", &signs_itself.cert, "certificate is valid for a.example, not b.example"),
        (&wild, "b.c.example", &wild.cert, "certificate is valid for *.example, not b.c.example"),
        (&signs_itself, "a.example", &ca.1, "signed by unknown authority"),
        (&old, "old", &ca.1, "certificate has no subject alternative names"),
    ] {
        let refused = server_shows(shown, name, roots).unwrap_err();
        assert!(refused.contains(words), "{words}: {refused}");
    }
}

#[test]
fn names_and_damage() {
    let mut all = params("first", false);
    all.subject_alt_names.push(rcgen::SanType::URI("spiffe://x/y".try_into().unwrap()));
    all.subject_alt_names.push(rcgen::SanType::Rfc822Name("a@b.c".try_into().unwrap()));
    all.subject_alt_names.push(rcgen::SanType::IpAddress("::1".parse().unwrap()));
    let der = all.self_signed(&KeyPair::generate().unwrap()).unwrap().der().to_vec();
    assert_eq!(alternative_names(&der), ["first", "spiffe://x/y", "a@b.c", "::1"]);
    assert_eq!(name_of(&der), "first");
    assert!(Roots::from_pem("nothing").unwrap_err().contains("no certificate"));
    for at in 0..der.len() {
        let mut damaged = der.clone();
        damaged[at] ^= 0x55;
        let _ = (alternative_names(&damaged), name_of(&damaged), name_of(&der[..at]));
    }
}
