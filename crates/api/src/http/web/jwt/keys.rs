//! Parses a JSON Web Key Set, and selects the keys that may have signed a token.

use jsonwebtoken::jwk::{Jwk, PublicKeyUse};
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey, Header};
use serde::Deserialize;
use serde_json::Value;

/// The public signing keys of an issuer.
#[derive(Default)]
pub(super) struct KeySet {
    keys: Vec<PublicKey>,
    /// The number of keys in the document that cannot verify tokens.
    pub(super) ignored: usize,
}

struct PublicKey {
    id: Option<String>,
    /// The only algorithm for which the issuer uses the key, if it names one.
    algorithm: Option<Algorithm>,
    key: DecodingKey,
}

#[derive(Deserialize)]
struct KeySetDocument {
    keys: Vec<Value>,
}

impl KeySet {
    /// Parses a key set. Keys of other types or purposes are skipped, because issuers publish them
    /// beside their signing keys. Fails if no key remains.
    pub(super) fn parse(json: &[u8]) -> Result<Self, String> {
        let document: KeySetDocument = serde_json::from_slice(json)
            .map_err(|error| format!("not a JSON Web Key Set: {error}"))?;
        let keys: Vec<PublicKey> = document.keys.iter().filter_map(parse_signing_key).collect();
        if keys.is_empty() {
            return Err("the key set has no RSA, ECDSA or Ed25519 key for signatures".into());
        }
        Ok(Self {
            ignored: document.keys.len() - keys.len(),
            keys,
        })
    }

    pub(super) fn key_ids(&self) -> Vec<&str> {
        let ids = self.keys.iter().map(|key| key.id.as_deref());
        ids.map(Option::unwrap_or_default).collect()
    }

    /// Returns the keys that fit the algorithm and key ID in a token's `header`.
    pub(super) fn candidates_for(&self, header: &Header) -> impl Iterator<Item = &DecodingKey> {
        let fits = move |candidate: &&PublicKey| {
            candidate.key.family().algorithms().contains(&header.alg)
                && candidate.algorithm.is_none_or(|only| only == header.alg)
                && (header.kid.is_none() || candidate.id.is_none() || header.kid == candidate.id)
        };
        self.keys
            .iter()
            .filter(fits)
            .map(|candidate| &candidate.key)
    }
}

fn parse_signing_key(json: &Value) -> Option<PublicKey> {
    let jwk = Jwk::deserialize(json).ok()?;
    let key = DecodingKey::from_jwk(&jwk).ok()?;
    let is_for_signatures = matches!(
        jwk.common.public_key_use,
        None | Some(PublicKeyUse::Signature)
    );
    // Whoever can read a symmetric key can also sign with it.
    if !is_for_signatures || key.family() == AlgorithmFamily::Hmac {
        return None;
    }
    let algorithm = match json["alg"].as_str() {
        Some(name) => Some(name.parse().ok()?),
        None => None,
    };
    Some(PublicKey {
        id: jwk.common.key_id,
        algorithm,
        key,
    })
}
