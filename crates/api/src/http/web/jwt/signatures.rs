//! The JWT library's crypto provider: signature verification by aws-lc-rs, which TLS uses too.
//!
//! It has only public-key algorithms and cannot sign. A token that names an HMAC algorithm can
//! therefore never be checked with a public key as the secret.

use aws_lc_rs::signature::{
    self as aws, RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm,
};
use jsonwebtoken::crypto::{CryptoProvider, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::{Error, ErrorKind};
use jsonwebtoken::{Algorithm, DecodingKey, DecodingKeyKind, signature};

static PROVIDER: CryptoProvider = CryptoProvider {
    signer_factory: |_, _| Err(ErrorKind::InvalidAlgorithm.into()),
    verifier_factory: |algorithm, key| create_verifier(*algorithm, key),
    key_utils: KeyUtils::new_unimplemented(),
};

/// Makes the JWT library use this provider. It must be called before a token is verified.
pub(super) fn install_crypto_provider() {
    // This fails only if an earlier call has installed it.
    let _ = PROVIDER.install_default();
}

enum Scheme {
    Rsa(&'static RsaParameters),
    Curve(&'static dyn VerificationAlgorithm),
}

fn signature_scheme(algorithm: Algorithm) -> Option<Scheme> {
    Some(match algorithm {
        Algorithm::RS256 => Scheme::Rsa(&aws::RSA_PKCS1_2048_8192_SHA256),
        Algorithm::RS384 => Scheme::Rsa(&aws::RSA_PKCS1_2048_8192_SHA384),
        Algorithm::RS512 => Scheme::Rsa(&aws::RSA_PKCS1_2048_8192_SHA512),
        Algorithm::PS256 => Scheme::Rsa(&aws::RSA_PSS_2048_8192_SHA256),
        Algorithm::PS384 => Scheme::Rsa(&aws::RSA_PSS_2048_8192_SHA384),
        Algorithm::PS512 => Scheme::Rsa(&aws::RSA_PSS_2048_8192_SHA512),
        Algorithm::ES256 => Scheme::Curve(&aws::ECDSA_P256_SHA256_FIXED),
        Algorithm::ES384 => Scheme::Curve(&aws::ECDSA_P384_SHA384_FIXED),
        Algorithm::EdDSA => Scheme::Curve(&aws::ED25519),
        _ => return None,
    })
}

pub(super) fn is_accepted_algorithm(algorithm: Algorithm) -> bool {
    signature_scheme(algorithm).is_some()
}

fn create_verifier(algorithm: Algorithm, key: &DecodingKey) -> Result<Box<dyn JwtVerifier>, Error> {
    Ok(Box::new(SignatureVerifier {
        algorithm,
        scheme: signature_scheme(algorithm).ok_or(ErrorKind::InvalidAlgorithm)?,
        key: key.clone(),
    }))
}

struct SignatureVerifier {
    algorithm: Algorithm,
    scheme: Scheme,
    key: DecodingKey,
}

impl JwtVerifier for SignatureVerifier {
    fn algorithm(&self) -> Algorithm {
        self.algorithm
    }
}

impl signature::Verifier<Vec<u8>> for SignatureVerifier {
    fn verify(&self, message: &[u8], signature: &Vec<u8>) -> Result<(), signature::Error> {
        let outcome = match (&self.scheme, self.key.kind()) {
            (Scheme::Rsa(parameters), DecodingKeyKind::RsaModulusExponent { n, e }) => {
                // Some issuers publish the modulus with a leading zero byte, as a signed number.
                let n = n.strip_prefix(&[0]).unwrap_or(n);
                let e = e.as_slice();
                RsaPublicKeyComponents { n, e }.verify(parameters, message, signature)
            }
            (Scheme::Curve(algorithm), DecodingKeyKind::SecretOrDer(point)) => {
                UnparsedPublicKey::new(*algorithm, point).verify(message, signature)
            }
            _ => return Err(signature::Error::new()),
        };
        outcome.map_err(|_| signature::Error::new())
    }
}
