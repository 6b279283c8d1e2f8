//! Verifies the passwords of basic authentication users against their bcrypt hashes.
//!
//! Checking a hash takes tens of milliseconds by design. Checks therefore run on blocking threads,
//! few at a time and with a short queue, and their results are cached. An unknown user takes as
//! long as a known one.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

/// The maximum number of running and queued password checks. Further ones are rejected.
const MAX_WAITING: usize = 64;

/// The maximum number of cached valid credentials, and of cached invalid ones.
const MAX_CACHED: usize = 1_000;

/// The maximum length in bytes of a cached user name or password. Longer ones are checked but not
/// cached. bcrypt itself reads only 72 bytes.
const MAX_CACHED_BYTES: usize = 256;

/// The highest accepted bcrypt cost. Each step doubles the time of a check; 14 takes about a
/// second.
const MAX_COST: u32 = 14;

/// The reason why authentication failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AuthRejection {
    /// The credentials are missing or wrong.
    Unauthorized,
    /// Too many password checks are queued.
    Busy,
}

/// Verifies the passwords of the basic authentication users.
pub(crate) struct Users {
    hashes: BTreeMap<String, Arc<str>>,
    /// The hash against which the password of an unknown user is checked, so that the check takes
    /// as long as for a known user.
    decoy: Arc<str>,
    checks: Arc<Semaphore>,
    waiting: Arc<Semaphore>,
    /// The cache of valid credentials. Invalid ones are cached separately, so that they cannot
    /// evict valid ones. Keys are the whole user and password, not a digest of their concatenation.
    valid_cache: Mutex<HashMap<(String, Vec<u8>), ()>>,
    invalid_cache: Mutex<HashMap<(String, Vec<u8>), ()>>,
}

/// Checks that `hash` is a bcrypt hash with an accepted cost.
pub fn validate_bcrypt_hash(hash: &str) -> Result<(), String> {
    parse_bcrypt_cost(hash).map(|_| ())
}

fn parse_bcrypt_cost(hash: &str) -> Result<u32, String> {
    let bad = || "not a bcrypt hash".to_owned();
    let bytes = hash.as_bytes();
    let has_prefix = ["$2a$", "$2b$", "$2x$", "$2y$"]
        .iter()
        .any(|prefix| hash.starts_with(prefix));
    if !has_prefix || bytes.len() != 60 || !hash.is_ascii() || bytes[6] != b'$' {
        return Err(bad());
    }

    let cost: u32 = hash[4..6].parse().map_err(|_| bad())?;
    if !hash[7..]
        .bytes()
        .all(|b| b.is_ascii_alphanumeric() || b == b'.' || b == b'/')
    {
        return Err(bad());
    }
    if !(4..=MAX_COST).contains(&cost) {
        return Err(format!(
            "a bcrypt hash with cost {cost}; 4 to {MAX_COST} are accepted"
        ));
    }
    Ok(cost)
}

impl Users {
    /// Creates the verifier from the password hash of each user. Fails on an invalid hash, and
    /// names its user.
    pub(crate) fn new(users: &BTreeMap<String, String>) -> Result<Self, String> {
        let mut max_cost = 4;
        for (user, hash) in users {
            max_cost = max_cost
                .max(parse_bcrypt_cost(hash).map_err(|error| format!("user {user:?}: {error}"))?);
        }

        // The decoy for unknown users is the hash of an unknown password. Only its bcrypt cost
        // matters, which equals the highest cost among the users.
        let decoy =
            format!("$2y${max_cost:02}$QOauhQNbBCuQDKes6eFzPeMqBSjb7Mr5DUmpZ/VcEd00UAV/LDeSi");
        let parallel = std::thread::available_parallelism()
            .map_or(1, usize::from)
            .div_ceil(2);
        Ok(Self {
            hashes: users
                .iter()
                .map(|(user, hash)| (user.clone(), hash.as_str().into()))
                .collect(),
            decoy: decoy.into(),
            checks: Arc::new(Semaphore::new(parallel)),
            waiting: Arc::new(Semaphore::new(MAX_WAITING)),
            valid_cache: Mutex::default(),
            invalid_cache: Mutex::default(),
        })
    }

    /// Verifies the basic credentials in an `Authorization` header value, and returns the user
    /// name.
    pub(crate) async fn verify_credentials(
        &self,
        header: Option<&[u8]>,
    ) -> Result<String, AuthRejection> {
        let Some((user, password)) = header.and_then(parse_basic_credentials) else {
            return Err(AuthRejection::Unauthorized);
        };

        let key = (user, password);
        if self.valid_cache.lock().contains_key(&key) {
            return Ok(key.0);
        }
        if self.invalid_cache.lock().contains_key(&key) {
            return Err(AuthRejection::Unauthorized);
        }

        let user_hash = self.hashes.get(&key.0).map(Arc::clone);
        let is_known = user_hash.is_some();
        let hash = user_hash.unwrap_or_else(|| Arc::clone(&self.decoy));
        let waiting = Arc::clone(&self.waiting)
            .try_acquire_owned()
            .map_err(|_| AuthRejection::Busy)?;
        let permit = Arc::clone(&self.checks)
            .acquire_owned()
            .await
            .map_err(|_| AuthRejection::Busy)?;
        let password = key.1.clone();
        // The permits move into the blocking task, so that they are held until the password check
        // has finished, even if the client disconnects.
        let checked = tokio::task::spawn_blocking(move || {
            let _held = (waiting, permit);
            bcrypt::verify(password, &hash).unwrap_or(false)
        })
        .await;

        let is_valid = is_known && checked.unwrap_or(false);
        let user = key.0.clone();
        if key.1.len() <= MAX_CACHED_BYTES && key.0.len() <= MAX_CACHED_BYTES {
            let mut cache = if is_valid {
                self.valid_cache.lock()
            } else {
                self.invalid_cache.lock()
            };
            if cache.len() >= MAX_CACHED {
                cache.clear();
            }
            cache.insert(key, ());
        }
        if is_valid {
            Ok(user)
        } else {
            Err(AuthRejection::Unauthorized)
        }
    }
}

/// Returns the user name in a basic `Authorization` header value.
pub(crate) fn basic_auth_user(header: Option<&[u8]>) -> Option<String> {
    header
        .and_then(parse_basic_credentials)
        .map(|(user, _)| user)
}

/// Returns the token of a `Bearer` authorization.
pub(super) fn bearer_token(header: &[u8]) -> Option<&[u8]> {
    let (_, token) = header
        .split_at_checked(7)
        .filter(|(scheme, _)| scheme.eq_ignore_ascii_case(b"bearer "))?;
    Some(token.trim_ascii()).filter(|token| !token.is_empty())
}

/// Returns the SHA-256 hash of a token, in hexadecimal.
pub(super) fn hash_token(token: &[u8]) -> String {
    let hash = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, token);
    hash.as_ref()
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect()
}

/// Decodes the user and password of a `Basic` authorization.
fn parse_basic_credentials(header: &[u8]) -> Option<(String, Vec<u8>)> {
    let (scheme, encoded) = header.split_at_checked(6)?;
    if !scheme.eq_ignore_ascii_case(b"basic ") {
        return None;
    }
    let decoded = STANDARD.decode(encoded).ok()?;
    let colon = decoded.iter().position(|byte| *byte == b':')?;
    let user = String::from_utf8(decoded[..colon].to_vec()).ok()?;
    Some((user, decoded[colon + 1..].to_vec()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns one user, `alice`, with the password `secret` hashed at the lowest cost.
    fn test_users() -> Users {
        let hash = bcrypt::hash("secret", 4).unwrap();
        Users::new(&[("alice".to_owned(), hash)].into()).unwrap()
    }

    fn basic_auth_header(pair: &str) -> Vec<u8> {
        format!("Basic {}", STANDARD.encode(pair)).into_bytes()
    }

    #[tokio::test]
    async fn only_correct_credentials_are_accepted() {
        let users = test_users();
        for _ in 0..2 {
            assert_eq!(
                users
                    .verify_credentials(Some(&basic_auth_header("alice:secret")))
                    .await,
                Ok("alice".to_owned())
            );
            for wrong in [
                "alice:Secret",
                "alice:",
                "bob:secret",
                ":secret",
                "alice",
                "alicesecret:",
                "alices:ecret",
            ] {
                assert_eq!(
                    users
                        .verify_credentials(Some(&basic_auth_header(wrong)))
                        .await,
                    Err(AuthRejection::Unauthorized),
                    "{wrong}"
                );
            }
            for header in [
                &b"Basic"[..],
                b"Basic !!",
                b"Bearer YWxpY2U6c2VjcmV0",
                b"",
                &[0xff; 9],
            ] {
                assert_eq!(
                    users.verify_credentials(Some(header)).await,
                    Err(AuthRejection::Unauthorized)
                );
            }
            assert_eq!(
                users.verify_credentials(None).await,
                Err(AuthRejection::Unauthorized)
            );
        }
        assert_eq!(users.valid_cache.lock().len(), 1);
    }

    #[tokio::test]
    async fn basic_auth_cache_is_bounded_and_invalid_credentials_do_not_evict_valid_ones() {
        let users = test_users();
        users
            .verify_credentials(Some(&basic_auth_header("alice:secret")))
            .await
            .unwrap();
        for n in 0..MAX_CACHED {
            users
                .invalid_cache
                .lock()
                .insert((n.to_string(), Vec::new()), ());
        }

        let long = format!("alice:{}", "x".repeat(100_000));
        assert_eq!(
            users
                .verify_credentials(Some(&basic_auth_header(&long)))
                .await,
            Err(AuthRejection::Unauthorized)
        );
        assert_eq!(users.invalid_cache.lock().len(), MAX_CACHED);
        users
            .verify_credentials(Some(&basic_auth_header("alice:no")))
            .await
            .unwrap_err();
        assert_eq!(users.invalid_cache.lock().len(), 1);
        assert_eq!(users.valid_cache.lock().len(), 1);
    }

    #[tokio::test]
    async fn password_checks_beyond_the_queue_limit_are_rejected() {
        let users = test_users();
        let held = Arc::clone(&users.waiting)
            .acquire_many_owned(MAX_WAITING as u32)
            .await
            .unwrap();
        assert_eq!(
            users
                .verify_credentials(Some(&basic_auth_header("alice:secret")))
                .await,
            Err(AuthRejection::Busy)
        );
        drop(held);
        assert_eq!(
            users
                .verify_credentials(Some(&basic_auth_header("alice:secret")))
                .await,
            Ok("alice".to_owned())
        );
    }

    #[test]
    fn invalid_bcrypt_hashes_are_rejected_at_load() {
        let good = bcrypt::hash("x", 4).unwrap();
        assert!(validate_bcrypt_hash(&good).is_ok());
        for bad in [
            "",
            "secret",
            "$2y$10$short",
            &format!("{}é", &good[..58]),
            &good.replace("$04$", "$xx$"),
        ] {
            assert_eq!(
                validate_bcrypt_hash(bad).unwrap_err(),
                "not a bcrypt hash",
                "{bad}"
            );
        }
        assert!(
            validate_bcrypt_hash(&good.replace("$04$", "$31$"))
                .unwrap_err()
                .contains("cost 31")
        );
        let error = Users::new(&[("bob".to_owned(), "x".to_owned())].into())
            .err()
            .unwrap();
        assert_eq!(error, "user \"bob\": not a bcrypt hash");
    }
}
