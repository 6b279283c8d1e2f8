//! The cluster secret, which never appears in messages or logs.
//!
//! The file may hold two secrets, separated by an empty line; both are then valid. This allows
//! rotation without downtime: add the new secret on every node, then remove the old one. The file
//! is reloaded when it changes, and connections made with a secret that is no longer valid are
//! closed.

use std::fmt;
use std::fs::OpenOptions;
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use arc_swap::ArcSwap;
use aws_lc_rs::{digest, hmac, rand};
use parking_lot::Mutex;

use crate::SetupError;
use crate::security::FileStamp;

/// The maximum number of secrets that are valid at the same time.
pub(crate) const MAX_SECRETS: usize = 2;

/// The SHA-256 hash of a secret, which identifies it without revealing it.
pub(crate) type SecretId = [u8; 32];

/// The HMAC key and the id derived from one secret.
pub(crate) struct Key {
    pub(crate) id: SecretId,
    pub(crate) hmac: hmac::Key,
    len: usize,
}

impl Key {
    fn new(text: &[u8]) -> Self {
        let mut id = SecretId::default();
        id.copy_from_slice(digest::digest(&digest::SHA256, text).as_ref());
        Self {
            id,
            hmac: hmac::Key::new(hmac::HMAC_SHA256, text),
            len: text.len(),
        }
    }

    /// Whether this is the key of a node without a secret, which anyone can prove to know.
    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Whether `text` is this secret with more bytes before or after it.
    fn is_joined_into(&self, text: &[u8]) -> bool {
        let is_this = |part: &[u8]| Self::new(part).id == self.id;
        (1..text.len()).contains(&self.len)
            && (is_this(&text[..self.len]) || is_this(&text[text.len() - self.len..]))
    }
}

struct SecretState {
    keys: ArcSwap<Vec<Key>>,
    file: Option<PathBuf>,
    loaded_stamp: Mutex<Option<FileStamp>>,
}

/// The secret that the nodes of a cluster share. During rotation, two secrets are valid. Clones
/// share the same state.
#[derive(Clone)]
pub struct Secret(Arc<SecretState>);

impl Secret {
    /// The minimum length of a secret in bytes.
    pub const MIN_LEN: usize = 16;

    fn from_keys_and_file(
        keys: Vec<Key>,
        file: Option<PathBuf>,
        loaded_stamp: Option<FileStamp>,
    ) -> Self {
        Self(Arc::new(SecretState {
            keys: ArcSwap::from_pointee(keys),
            file,
            loaded_stamp: Mutex::new(loaded_stamp),
        }))
    }

    /// Parses one secret, or two separated by an empty line. Surrounding whitespace, such as a
    /// file's final newline, is ignored. Fails if a secret is too short.
    pub fn new(text: &[u8]) -> Result<Self, SetupError> {
        Ok(Self::from_keys_and_file(
            parse_cluster_secrets(text, "cluster secret", &[])?,
            None,
            None,
        ))
    }

    /// Loads the secret from `file`. [`Secret::reload_if_changed`] picks up later changes.
    pub fn from_file(file: PathBuf) -> Result<Self, SetupError> {
        let stamp = FileStamp::from_path(&file)?;
        let keys = read_secret_file(&file, &[])?;
        Ok(Self::from_keys_and_file(keys, Some(file), Some(stamp)))
    }

    /// Like [`Secret::from_file`], but also admits the peers of [`Secret::same_user`], so that a
    /// running cluster can get a secret. Two nodes that share the secret always use it.
    pub fn from_file_or_same_user(file: PathBuf) -> Result<Self, SetupError> {
        let stamp = FileStamp::from_path(&file)?;
        let keys = add_empty_key(read_secret_file(&file, &[])?, &file)?;
        Ok(Self::from_keys_and_file(keys, Some(file), Some(stamp)))
    }

    /// Whether this is a secret of [`Secret::from_file_or_same_user`].
    pub(crate) fn is_optional(&self) -> bool {
        self.has_file() && self.0.keys.load().iter().any(Key::is_empty)
    }

    /// Loads the secret from `file`. If the file does not exist, first creates it with a random
    /// secret, readable only by its owner.
    pub fn load_or_create(file: PathBuf) -> Result<Self, SetupError> {
        let setup_error = |error: &dyn fmt::Display| {
            SetupError::new(file.display().to_string(), &error.to_string())
        };

        match OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&file)
        {
            Ok(mut new_file) => {
                let mut random = [0_u8; 32];
                rand::fill(&mut random)
                    .map_err(|_| setup_error(&"failed to get random numbers from the system"))?;
                let text: String = random.iter().map(|byte| format!("{byte:02x}")).collect();

                let written = new_file
                    .write_all(format!("{text}\n").as_bytes())
                    .and_then(|()| new_file.sync_all());
                if let Err(error) = written {
                    // Remove the partially written file, and report the write error even if the
                    // removal fails.
                    let _ = std::fs::remove_file(&file);
                    return Err(setup_error(&error));
                }
            }
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            Err(error) => return Err(setup_error(&error)),
        }

        Self::from_file(file)
    }

    /// Returns an empty secret, with which the handshake admits only processes of the same user on
    /// this machine.
    pub fn same_user() -> Self {
        Self::from_keys_and_file(vec![Key::new(b"")], None, None)
    }

    /// Reloads the secret file if it has changed, and returns whether it had. On an error the
    /// previous secret stays in use, and the next call retries. Blocks on the file system.
    pub fn reload_if_changed(&self) -> Result<bool, SetupError> {
        let Some(file) = &self.0.file else {
            return Ok(false);
        };
        let mut loaded_stamp = self.0.loaded_stamp.lock();
        let current_stamp = FileStamp::from_path(file)?;
        if *loaded_stamp == Some(current_stamp) {
            return Ok(false);
        }
        let mut keys = read_secret_file(file, &self.valid_keys())?;
        if self.is_optional() {
            keys = add_empty_key(keys, file)?;
        }
        self.0.keys.store(Arc::new(keys));
        *loaded_stamp = Some(current_stamp);
        Ok(true)
    }

    /// Whether the secret is backed by a file that can be reloaded.
    pub(crate) fn has_file(&self) -> bool {
        self.0.file.is_some()
    }

    pub(crate) fn valid_keys(&self) -> Arc<Vec<Key>> {
        self.0.keys.load_full()
    }

    /// Whether the secret with this id is still valid.
    pub(crate) fn is_secret_id_valid(&self, id: &SecretId) -> bool {
        self.0.keys.load().iter().any(|key| key.id == *id)
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("<secret>")
    }
}

/// Adds the empty key last, because the handshake selects the first key that both sides know.
fn add_empty_key(mut keys: Vec<Key>, file: &Path) -> Result<Vec<Key>, SetupError> {
    if keys.len() >= MAX_SECRETS {
        return Err(SetupError::new(
            file.display().to_string(),
            "with --cluster.transition=secret, it can hold only one secret",
        ));
    }
    keys.push(Key::new(b""));
    Ok(keys)
}

fn read_secret_file(file: &Path, current: &[Key]) -> Result<Vec<Key>, SetupError> {
    let path = file.display().to_string();
    let text = std::fs::read(file).map_err(|error| SetupError::new(path.clone(), &error))?;
    parse_cluster_secrets(&text, &path, current)
}

/// Parses the secrets in `text`, which are to replace `current`. `origin` names their source in
/// error messages.
fn parse_cluster_secrets(
    text: &[u8],
    origin: &str,
    current: &[Key],
) -> Result<Vec<Key>, SetupError> {
    let mut secrets: Vec<Vec<u8>> = vec![Vec::new()];
    for line in text.trim_ascii().split_inclusive(|byte| *byte == b'\n') {
        match secrets.last_mut() {
            Some(last) if !line.trim_ascii().is_empty() => last.extend_from_slice(line),
            Some(last) if last.is_empty() => {}
            _ => secrets.push(Vec::new()),
        }
    }

    if secrets.len() > MAX_SECRETS {
        let reason = format!(
            "it holds {} secrets separated by empty lines, the limit is {MAX_SECRETS}",
            secrets.len()
        );
        return Err(SetupError::new(origin, &reason));
    }

    let keys = secrets.iter().map(|secret| {
        let secret = secret.trim_ascii();
        if secret.len() < Secret::MIN_LEN {
            let reason = format!(
                "a secret has {} bytes, at least {} are needed",
                secret.len(),
                Secret::MIN_LEN
            );
            return Err(SetupError::new(origin, &reason));
        }
        Ok(Key::new(secret))
    });
    let keys = keys.collect::<Result<Vec<_>, _>>()?;

    // No peer has what results from adding a secret without the empty line.
    let is_kept = |old: &Key| keys.iter().any(|key| key.id == old.id);
    let is_joined = |old: &Key| secrets.iter().any(|it| old.is_joined_into(it.trim_ascii()));
    if !current.iter().any(is_kept) && current.iter().any(is_joined) {
        return Err(SetupError::new(
            origin,
            "it joins the current secret and other text into one secret; separate two secrets by an empty line",
        ));
    }
    Ok(keys)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    fn ids_of_valid_secrets(secret: &Secret) -> Vec<SecretId> {
        secret.valid_keys().iter().map(|key| key.id).collect()
    }

    #[test]
    fn only_an_empty_line_separates_cluster_secrets() {
        let single_secret = Secret::new(b"  a secret of 16+ bytes\n").unwrap();
        assert_eq!(
            ids_of_valid_secrets(&single_secret),
            ids_of_valid_secrets(&Secret::new(b"a secret of 16+ bytes").unwrap())
        );
        assert_eq!(
            ids_of_valid_secrets(&Secret::new(b"a secret of two\nlines that is one").unwrap())
                .len(),
            1
        );

        let two_secrets =
            Secret::new(b"a secret of 16+ bytes\r\n \n\nanother one of 16+ bytes\n\n").unwrap();
        assert_eq!(
            (
                ids_of_valid_secrets(&two_secrets).len(),
                ids_of_valid_secrets(&two_secrets)[0]
            ),
            (2, ids_of_valid_secrets(&single_secret)[0])
        );

        for (text, expected_error) in [
            (&b"short\n"[..], "has 5 bytes, at least 16"),
            (b"", "has 0 bytes"),
            (b"a secret of 16+ bytes\n\nshort", "has 5 bytes"),
            (
                b"a secret of 16+ bytes\n\nanother of 16+ bytes\n\na third of 16+ bytes",
                "holds 3 secrets",
            ),
        ] {
            assert!(
                Secret::new(text)
                    .unwrap_err()
                    .to_string()
                    .contains(expected_error),
                "{expected_error}"
            );
        }
    }

    #[test]
    fn a_secret_that_is_added_without_an_empty_line_keeps_the_old_one_valid() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("secret");
        let (old, new) = ("the old secret, 16+ bytes", "the new secret, of 16+ bytes");
        std::fs::write(&file, old).unwrap();
        let secret = Secret::from_file(file.clone()).unwrap();
        let ids = ids_of_valid_secrets(&secret);

        for text in [
            format!("{old}\n{new}\n"),
            format!("{old}{new}"),
            format!("{new}\n{old}"),
        ] {
            std::fs::write(&file, text).unwrap();
            let error = secret.reload_if_changed().unwrap_err();
            assert!(error.reason.contains("by an empty line"), "{error}");
            assert_eq!(ids_of_valid_secrets(&secret), ids);
        }

        // A new secret may still extend the old one, if it is rotated in two steps.
        for text in [format!("{old}\n\n{old} 2"), format!("{old} 2")] {
            std::fs::write(&file, text).unwrap();
            assert!(secret.reload_if_changed().unwrap());
        }
    }

    #[test]
    fn changed_cluster_secret_file_is_reloaded_and_an_invalid_one_keeps_the_old_secret() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("secret");
        let secret = Secret::load_or_create(file.clone()).unwrap();
        assert_eq!(
            std::fs::metadata(&file).unwrap().permissions().mode() & 0o777,
            0o600
        );
        let shared = secret.clone();
        let first = ids_of_valid_secrets(&secret)[0];
        assert_eq!(
            ids_of_valid_secrets(&Secret::load_or_create(file.clone()).unwrap()),
            [first],
            "an existing file is not overwritten"
        );
        assert!(!secret.reload_if_changed().unwrap());

        std::fs::write(&file, "a secret of 16+ bytes").unwrap();
        assert!(
            secret.reload_if_changed().unwrap() && !shared.is_secret_id_valid(&first),
            "clones see the reloaded secret"
        );

        let second = ids_of_valid_secrets(&secret);
        std::fs::write(&file, "").unwrap();
        assert!(
            secret
                .reload_if_changed()
                .unwrap_err()
                .to_string()
                .contains("secret: a secret has 0 bytes")
        );
        std::fs::remove_file(&file).unwrap();
        assert!(secret.reload_if_changed().is_err());
        assert_eq!(ids_of_valid_secrets(&secret), second);
        assert_eq!(format!("{secret:?}"), "<secret>");
    }
}
