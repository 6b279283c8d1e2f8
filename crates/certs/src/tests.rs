//! Tests of complete in-memory handshakes with the certificates that Go programs accept.

use std::sync::Arc;

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    PublicKeyData as _, SigningKey as _,
};
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::server::danger::ClientCertVerifier;
use rustls::{
    ClientConfig, ClientConnection, ServerConfig, ServerConnection, SupportedProtocolVersion,
    version,
};
use rustls_pki_types::UnixTime;

use crate::parsed::ParsedCert;
use crate::{
    Roots, accept_any_client_cert, accept_any_server_cert, certificate_display_name,
    certificate_subject_alt_names, client_verifier, load_cert_and_key, server_verifier,
};

/// A certificate and its private key, both in PEM.
#[derive(Clone)]
struct CertAndKey {
    cert: String,
    key: String,
}

fn build_certificate_params(name: &str, is_ca: bool) -> CertificateParams {
    let mut params = CertificateParams::new(vec![name.to_owned()]).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    if is_ca {
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    }
    params
}

/// Creates a self-signed certificate. With `is_ca` it is marked as a CA, as `openssl req -x509`
/// does.
fn self_signed_cert(name: &str, is_ca: bool) -> CertAndKey {
    let key = KeyPair::generate().unwrap();
    CertAndKey {
        cert: build_certificate_params(name, is_ca)
            .self_signed(&key)
            .unwrap()
            .pem(),
        key: key.serialize_pem(),
    }
}

struct CertificateAuthority(Issuer<'static, KeyPair>, String);

impl CertificateAuthority {
    fn new(name: &str) -> Self {
        Self::from_params(build_certificate_params(name, true))
    }

    fn from_params(params: CertificateParams) -> Self {
        // `issue_v1_certificate` names this algorithm.
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let pem = params.self_signed(&key).unwrap().pem();
        Self(Issuer::new(params, key), pem)
    }

    fn issue_certificate(&self, params: &CertificateParams) -> CertAndKey {
        let key = KeyPair::generate().unwrap();
        CertAndKey {
            cert: params.signed_by(&key, &self.0).unwrap().pem(),
            key: key.serialize_pem(),
        }
    }

    /// Issues a version 1 certificate without extensions, as `openssl x509 -req` does. It is valid
    /// from the start of `years[0]` to the start of `years[1]`.
    fn issue_v1_certificate(&self, years: [&str; 2]) -> CertAndKey {
        fn encode_der_element(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
            let content = parts.concat();
            let mut out = vec![tag];
            match content.len() {
                short @ 0..0x80 => out.push(short as u8),
                long => out.extend_from_slice(&[0x82, (long >> 8) as u8, long as u8]),
            }
            out.extend_from_slice(&content);
            out
        }

        let ca = pem_to_der(&self.1);
        let parsed = ParsedCert::new(&ca).unwrap();
        let key = KeyPair::generate().unwrap();

        // The signature algorithm identifier, with the OID of ecdsa-with-SHA256.
        let algorithm = encode_der_element(
            0x30,
            &[&encode_der_element(
                6,
                &[&[0x2a, 0x86, 0x48, 0xce, 0x3d, 4, 3, 2]],
            )],
        );
        let time =
            |year: &str| encode_der_element(0x18, &[format!("{year}0101000000Z").as_bytes()]);
        let common_name = encode_der_element(
            0x30,
            &[
                &encode_der_element(6, &[&[0x55, 4, 3]]),
                &encode_der_element(0x0c, &[b"old"]),
            ],
        );
        let body = encode_der_element(
            0x30,
            &[
                &encode_der_element(2, &[&[7]]),
                &algorithm,
                parsed.subject_der(),
                &encode_der_element(0x30, &[&time(years[0]), &time(years[1])]),
                &encode_der_element(0x30, &[&encode_der_element(0x31, &[&common_name])]),
                &key.subject_public_key_info(),
            ],
        );

        let signature = self.0.key().sign(&body).unwrap();
        let der = encode_der_element(
            0x30,
            &[
                &body,
                &algorithm,
                &encode_der_element(3, &[&[0], &signature]),
            ],
        );
        let text = der_to_pem(&der);
        CertAndKey {
            cert: text,
            key: key.serialize_pem(),
        }
    }
}

fn pem_to_der(text: &str) -> Vec<u8> {
    use rustls_pki_types::pem::PemObject as _;
    rustls_pki_types::CertificateDer::from_pem_slice(text.as_bytes())
        .unwrap()
        .to_vec()
}

fn der_to_pem(der: &[u8]) -> String {
    const BASE64_ALPHABET: &[u8; 64] =
        b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let mut out = String::from("-----BEGIN CERTIFICATE-----\n");
    for chunk in der.chunks(3) {
        let bits = chunk
            .iter()
            .fold(0u32, |sum, byte| sum << 8 | u32::from(*byte))
            << (8 * (3 - chunk.len()));
        for index in 0..4 {
            let letter = BASE64_ALPHABET[(bits >> (18 - 6 * index)) as usize & 63];
            out.push(if index <= chunk.len() {
                letter.into()
            } else {
                '='
            });
        }
    }
    out + "\n-----END CERTIFICATE-----\n"
}

fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(aws_lc_rs::default_provider())
}

/// Runs a TLS handshake in memory. An error names the side that failed, and its reason.
fn run_in_memory_tls_handshake(
    mut client: ClientConnection,
    mut server: ServerConnection,
) -> Result<(), String> {
    for _ in 0..20 {
        let mut bytes = Vec::new();
        while client.wants_write() {
            client.write_tls(&mut bytes).unwrap();
        }
        let mut rest = bytes.as_slice();
        while !rest.is_empty() {
            server.read_tls(&mut rest).unwrap();
            server
                .process_new_packets()
                .map_err(|error| format!("server: {error}"))?;
        }

        let mut bytes = Vec::new();
        while server.wants_write() {
            server.write_tls(&mut bytes).unwrap();
        }
        let mut rest = bytes.as_slice();
        while !rest.is_empty() {
            client.read_tls(&mut rest).unwrap();
            client
                .process_new_packets()
                .map_err(|error| format!("client: {error}"))?;
        }

        if !client.is_handshaking() && !server.is_handshaking() && !client.wants_write() {
            return Ok(());
        }
    }
    Err("the handshake did not finish".into())
}

const TLS_VERSIONS: [&SupportedProtocolVersion; 2] = [&version::TLS12, &version::TLS13];

/// Connects a client that presents `client_cert` and trusts any server to a server that uses
/// `verifier`.
fn handshake_with_client_cert(
    client_cert: &CertAndKey,
    verifier: &Arc<dyn ClientCertVerifier>,
) -> Result<(), String> {
    let server = self_signed_cert("server", false);
    for version in TLS_VERSIONS {
        let provider = crypto_provider();
        let config = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[version])
            .unwrap()
            .with_client_cert_verifier(Arc::clone(verifier))
            .with_cert_resolver(load_cert_and_key(&server.cert, &server.key, &provider).unwrap());

        let client = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[version])
            .unwrap()
            .dangerous()
            .with_custom_certificate_verifier(accept_any_server_cert(&provider))
            .with_client_cert_resolver(
                load_cert_and_key(&client_cert.cert, &client_cert.key, &provider).unwrap(),
            );

        let client = ClientConnection::new(Arc::new(client), "server".try_into().unwrap()).unwrap();
        run_in_memory_tls_handshake(client, ServerConnection::new(Arc::new(config)).unwrap())?;
    }
    Ok(())
}

#[test]
fn client_certificates_are_verified_as_in_go() {
    let ca = CertificateAuthority::new("ca");
    let other_ca = CertificateAuthority::new("other");
    let self_signed_ca = self_signed_cert("client", true);
    let self_signed_leaf = self_signed_cert("client", false);
    let pinned = other_ca.issue_certificate(&build_certificate_params("pinned", false));
    let mut server_only_params = build_certificate_params("x", false);
    server_only_params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let ca_file = [
        &ca.1,
        &self_signed_ca.cert,
        &self_signed_leaf.cert,
        &pinned.cert,
    ]
    .map(String::as_str)
    .concat();
    let verifier = client_verifier(Roots::from_pem(&ca_file).unwrap(), true, &crypto_provider());
    let check = |cert: &CertAndKey| handshake_with_client_cert(cert, &verifier);

    for (good, case) in [
        (
            ca.issue_certificate(&build_certificate_params("x", false)),
            "signed by an authority",
        ),
        (self_signed_ca.clone(), "self-signed CA"),
        (self_signed_leaf, "self-signed, not a CA"),
        (pinned, "pinned"),
        (ca.issue_v1_certificate(["2020", "2120"]), "version 1"),
    ] {
        assert_eq!(check(&good), Ok(()), "{case}");
    }

    for (bad, expected_error) in [
        (
            other_ca.issue_certificate(&build_certificate_params("x", false)),
            "signed by unknown authority",
        ),
        (
            other_ca.issue_v1_certificate(["2020", "2120"]),
            "signed by unknown authority",
        ),
        (
            self_signed_cert("client", true),
            "signed by unknown authority",
        ),
        (
            ca.issue_v1_certificate(["2020", "2021"]),
            "certificate has expired",
        ),
        (
            ca.issue_v1_certificate(["2119", "2120"]),
            "certificate is not yet valid",
        ),
        (
            ca.issue_certificate(&server_only_params),
            "incompatible key usage",
        ),
    ] {
        let error = check(&bad).unwrap_err();
        assert!(error.contains(expected_error), "{expected_error}: {error}");
    }

    // A trusted certificate cannot be loaded with a private key that does not match it.
    let stolen = CertAndKey {
        key: self_signed_cert("x", false).key,
        ..self_signed_ca
    };
    assert_eq!(
        load_cert_and_key(&stolen.cert, &stolen.key, &crypto_provider()).unwrap_err(),
        "certificate and key do not match"
    );
    assert_eq!(
        handshake_with_client_cert(
            &self_signed_cert("anybody", true),
            &accept_any_client_cert(true, &crypto_provider())
        ),
        Ok(())
    );
}

#[test]
fn a_version_1_certificate_can_be_a_root_but_not_an_intermediate() {
    let ca = CertificateAuthority::new("ca");
    let v1_cert = ca.issue_v1_certificate(["2020", "2120"]);
    let mut v1_params = CertificateParams::default();
    v1_params.distinguished_name.push(DnType::CommonName, "old");
    let v1_issuer = Issuer::new(v1_params, KeyPair::from_pem(&v1_cert.key).unwrap());
    let mut leaf = CertificateAuthority(v1_issuer, v1_cert.cert.clone())
        .issue_certificate(&build_certificate_params("admin", false));
    leaf.cert += &v1_cert.cert;

    let handshake = |roots: &str| {
        let verifier = client_verifier(Roots::from_pem(roots).unwrap(), true, &crypto_provider());
        handshake_with_client_cert(&leaf, &verifier)
    };

    assert_eq!(handshake(&v1_cert.cert), Ok(()));
    assert!(
        handshake(&ca.1)
            .unwrap_err()
            .contains("signed by unknown authority")
    );
}

/// Connects a client that trusts `roots` (any server if empty) to a server named `name` that
/// presents `server_cert`.
fn handshake_with_server_cert(
    server_cert: &CertAndKey,
    name: &'static str,
    roots: &str,
) -> Result<(), String> {
    for version in TLS_VERSIONS {
        let provider = crypto_provider();
        let config = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[version])
            .unwrap()
            .with_no_client_auth()
            .with_cert_resolver(
                load_cert_and_key(&server_cert.cert, &server_cert.key, &provider).unwrap(),
            );

        let verifier = match roots {
            "" => accept_any_server_cert(&provider),
            pem => server_verifier(Roots::from_pem(pem).unwrap(), &provider),
        };
        let client = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[version])
            .unwrap()
            .dangerous()
            .with_custom_certificate_verifier(verifier)
            .with_no_client_auth();

        let client = ClientConnection::new(Arc::new(client), name.try_into().unwrap()).unwrap();
        run_in_memory_tls_handshake(client, ServerConnection::new(Arc::new(config)).unwrap())?;
    }
    Ok(())
}

#[test]
fn server_certificates_are_verified_as_in_go() {
    let ca = CertificateAuthority::new("ca");
    let self_signed_ca = self_signed_cert("a.example", true);
    let ip_cert = self_signed_cert("127.0.0.1", true);
    let v1_cert = ca.issue_v1_certificate(["2020", "2120"]);
    let wildcard = self_signed_cert("*.example", true);

    assert_eq!(
        handshake_with_server_cert(&self_signed_ca, "a.example", &self_signed_ca.cert),
        Ok(())
    );
    assert_eq!(
        handshake_with_server_cert(&ip_cert, "127.0.0.1", &ip_cert.cert),
        Ok(())
    );
    assert_eq!(
        handshake_with_server_cert(&wildcard, "b.example", &wildcard.cert),
        Ok(())
    );
    assert_eq!(
        handshake_with_server_cert(
            &ca.issue_certificate(&build_certificate_params("a.example", false)),
            "a.example",
            &ca.1
        ),
        Ok(())
    );
    assert_eq!(handshake_with_server_cert(&v1_cert, "whatever", ""), Ok(()));

    for (cert, name, roots, expected_error) in [
        (
            &self_signed_ca,
            "b.example",
            &self_signed_ca.cert,
            "certificate is valid for a.example, not b.example",
        ),
        (
            &wildcard,
            "b.c.example",
            &wildcard.cert,
            "certificate is valid for *.example, not b.c.example",
        ),
        (
            &self_signed_ca,
            "a.example",
            &ca.1,
            "signed by unknown authority",
        ),
        (
            &v1_cert,
            "old",
            &ca.1,
            "certificate has no subject alternative names",
        ),
    ] {
        let error = handshake_with_server_cert(cert, name, roots).unwrap_err();
        assert!(error.contains(expected_error), "{expected_error}: {error}");
    }
}

#[test]
fn only_a_currently_valid_ca_signs_certificates() {
    type Change = fn(&mut CertificateParams);
    let cases: [(&str, Change); 6] = [
        ("valid", |_| {}),
        ("CA:FALSE", |ca| ca.is_ca = IsCa::ExplicitNoCa),
        ("no basic constraints", |ca| ca.is_ca = IsCa::NoCa),
        ("no keyCertSign", |ca| {
            ca.key_usages = vec![rcgen::KeyUsagePurpose::DigitalSignature]
        }),
        ("expired", |ca| {
            ca.not_after = rcgen::date_time_ymd(2021, 1, 1)
        }),
        ("not yet valid", |ca| {
            ca.not_before = rcgen::date_time_ymd(3000, 1, 1)
        }),
    ];
    for (case, change) in cases {
        let mut params = build_certificate_params("signer", true);
        change(&mut params);
        let signer = CertificateAuthority::from_params(params);
        let leaf = signer.issue_certificate(&build_certificate_params("a.example", false));
        let ca_file = CertificateAuthority::new("other").1 + &signer.1;
        let verifier =
            client_verifier(Roots::from_pem(&ca_file).unwrap(), true, &crypto_provider());
        let system = Roots::from_system(&[pem_to_der(&signer.1).into()]);
        let by_system = server_verifier(system, &crypto_provider()).verify_server_cert(
            &pem_to_der(&leaf.cert).into(),
            &[],
            &"a.example".try_into().unwrap(),
            &[],
            UnixTime::now(),
        );

        let accepted = [
            handshake_with_client_cert(&leaf, &verifier).is_ok(),
            handshake_with_server_cert(&leaf, "a.example", &ca_file).is_ok(),
            by_system.is_ok(),
        ];
        assert_eq!(accepted, [case == "valid"; 3], "{case}");
    }
}

#[test]
fn a_ca_that_expires_after_it_was_loaded_admits_nobody() {
    let mut params = build_certificate_params("ca", true);
    params.not_after = rcgen::date_time_ymd(3000, 1, 1);
    let expiry = params.not_after.unix_timestamp().unsigned_abs();
    let ca = CertificateAuthority::from_params(params);
    let leaf = pem_to_der(
        &ca.issue_certificate(&build_certificate_params("x", false))
            .cert,
    )
    .into();
    let verifier = client_verifier(Roots::from_pem(&ca.1).unwrap(), true, &crypto_provider());
    let is_admitted_at = |seconds| {
        let time = UnixTime::since_unix_epoch(std::time::Duration::from_secs(seconds));
        verifier.verify_client_cert(&leaf, &[], time).is_ok()
    };
    assert!(is_admitted_at(expiry) && !is_admitted_at(expiry + 1));
}

#[test]
fn server_name_matches_only_alternative_names_of_its_type() {
    for (alt_name, server_name) in [
        (
            rcgen::SanType::URI("b.example".try_into().unwrap()),
            "b.example",
        ),
        (
            rcgen::SanType::Rfc822Name("b.example".try_into().unwrap()),
            "b.example",
        ),
        (
            rcgen::SanType::DnsName("127.0.0.1".try_into().unwrap()),
            "127.0.0.1",
        ),
    ] {
        let mut params = build_certificate_params("a.example", true);
        params.subject_alt_names.push(alt_name);
        let key = KeyPair::generate().unwrap();
        let cert = CertAndKey {
            cert: params.self_signed(&key).unwrap().pem(),
            key: key.serialize_pem(),
        };

        assert_eq!(
            handshake_with_server_cert(&cert, "a.example", &cert.cert),
            Ok(())
        );
        assert!(
            handshake_with_server_cert(&cert, server_name, &cert.cert).is_err(),
            "{server_name}"
        );
    }
}

#[test]
fn certificate_names_are_extracted_and_corrupt_certificates_never_panic() {
    let mut all_name_kinds = build_certificate_params("first", false);
    all_name_kinds
        .subject_alt_names
        .push(rcgen::SanType::URI("spiffe://x/y".try_into().unwrap()));
    all_name_kinds
        .subject_alt_names
        .push(rcgen::SanType::Rfc822Name("a@b.c".try_into().unwrap()));
    all_name_kinds
        .subject_alt_names
        .push(rcgen::SanType::IpAddress("::1".parse().unwrap()));
    let der = all_name_kinds
        .self_signed(&KeyPair::generate().unwrap())
        .unwrap()
        .der()
        .to_vec();

    assert_eq!(
        certificate_subject_alt_names(&der),
        ["first", "spiffe://x/y", "a@b.c", "::1"]
    );
    assert_eq!(certificate_display_name(&der), "first");
    assert!(
        Roots::from_pem("nothing")
            .unwrap_err()
            .contains("no certificate")
    );

    for index in 0..der.len() {
        let mut corrupt = der.clone();
        corrupt[index] ^= 0x55;
        let _ = (
            certificate_subject_alt_names(&corrupt),
            certificate_display_name(&corrupt),
            certificate_display_name(&der[..index]),
        );
    }
}
