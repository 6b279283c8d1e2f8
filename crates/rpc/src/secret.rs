//! The cluster secret, which never appears in messages or logs.
//!
//! The file may hold two secrets, separated by an empty line; both are then valid. This allows rotation without downtime:
//! add the new secret on every node, then remove the old one. The file is reloaded when it changes, and connections made
//! with a secret that is no longer valid are closed.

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

/// Secrets that are valid at a time, at most.
pub(crate) const MOST: usize = 2;

/// Tells a secret from others without showing it.
pub(crate) type SecretId = [u8; 32];

/// One secret.
pub(crate) struct Key {
    pub(crate) id: SecretId,
    pub(crate) hmac: hmac::Key,
}

impl Key {
    fn new(text: &[u8]) -> Self {
        let mut id = SecretId::default();
        id.copy_from_slice(digest::digest(&digest::SHA256, text).as_ref());
        Self { id, hmac: hmac::Key::new(hmac::HMAC_SHA256, text) }
    }
}

struct Held {
    keys: ArcSwap<Vec<Key>>,
    file: Option<PathBuf>,
    seen: Mutex<Option<FileStamp>>,
}

/// What the nodes of a cluster know and nobody else: one secret, or two while it is changed. Clones share what they hold.
#[derive(Clone)]
pub struct Secret(Arc<Held>);

impl Secret {
    /// The shortest secret, bytes.
    pub const MIN_LEN: usize = 16;

    fn with(keys: Vec<Key>, file: Option<PathBuf>, seen: Option<FileStamp>) -> Self {
        Self(Arc::new(Held { keys: ArcSwap::from_pointee(keys), file, seen: Mutex::new(seen) }))
    }

    /// The secret of `text`, without white space around it (a file's last newline), or two with an empty line between them.
    /// Fails when one is too short.
    pub fn new(text: &[u8]) -> Result<Self, SetupError> {
        Ok(Self::with(parse(text, "cluster secret")?, None, None))
    }

    /// The secret in `file`, kept current with it.
    pub fn file(file: PathBuf) -> Result<Self, SetupError> {
        let seen = FileStamp::of(&file)?;
        let keys = read(&file)?;
        Ok(Self::with(keys, Some(file), Some(seen)))
    }

    /// The secret in `file`, which is made with a random one, for its owner's eyes only, when it is not there.
    pub fn own(file: PathBuf) -> Result<Self, SetupError> {
        let failed =
            |error: &dyn fmt::Display| SetupError::new(file.display().to_string(), &error.to_string());
        match OpenOptions::new().write(true).create_new(true).mode(0o600).open(&file) {
            Ok(mut new) => {
                let mut random = [0_u8; 32];
                rand::fill(&mut random)
                    .map_err(|_| failed(&"failed to get random numbers from the system"))?;
                let text: String = random.iter().map(|byte| format!("{byte:02x}")).collect();
                let written = new.write_all(format!("{text}\n").as_bytes()).and_then(|()| new.sync_all());
                if let Err(error) = written {
                    // Half a secret is none; the first error is the one to tell.
                    let _ = std::fs::remove_file(&file);
                    return Err(failed(&error));
                }
            }
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            Err(error) => return Err(failed(&error)),
        }
        Self::file(file)
    }

    /// No secret: the handshake then proves nothing. For nodes that listen on loopback alone.
    pub fn none() -> Self {
        Self::with(vec![Key::new(b"")], None, None)
    }

    /// Reads the file again if it changed; whether it did. On an error what was read before stays in use, and the next call
    /// tries again. Blocks on the file system.
    pub fn refresh(&self) -> Result<bool, SetupError> {
        let Some(file) = &self.0.file else { return Ok(false) };
        let mut seen = self.0.seen.lock();
        let now = FileStamp::of(file)?;
        if *seen == Some(now) {
            return Ok(false);
        }
        self.0.keys.store(Arc::new(read(file)?));
        *seen = Some(now);
        Ok(true)
    }

    /// Whether there is a file to look at.
    pub(crate) fn has_file(&self) -> bool {
        self.0.file.is_some()
    }

    pub(crate) fn keys(&self) -> Arc<Vec<Key>> {
        self.0.keys.load_full()
    }

    /// Whether that secret is valid still.
    pub(crate) fn holds(&self, id: &SecretId) -> bool {
        self.0.keys.load().iter().any(|key| key.id == *id)
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("<secret>")
    }
}

fn read(file: &Path) -> Result<Vec<Key>, SetupError> {
    let at = file.display().to_string();
    let text = std::fs::read(file).map_err(|error| SetupError::new(at.clone(), &error))?;
    parse(&text, &at)
}

/// The secrets of `text`, which was found at `place`.
fn parse(text: &[u8], place: &str) -> Result<Vec<Key>, SetupError> {
    let mut secrets: Vec<Vec<u8>> = vec![Vec::new()];
    for line in text.trim_ascii().split_inclusive(|byte| *byte == b'\n') {
        match secrets.last_mut() {
            Some(last) if !line.trim_ascii().is_empty() => last.extend_from_slice(line),
            Some(last) if last.is_empty() => {}
            _ => secrets.push(Vec::new()),
        }
    }
    if secrets.len() > MOST {
        let reason =
            format!("it holds {} secrets separated by empty lines, the limit is {MOST}", secrets.len());
        return Err(SetupError::new(place, &reason));
    }
    let keys = secrets.iter().map(|secret| {
        let secret = secret.trim_ascii();
        if secret.len() < Secret::MIN_LEN {
            let reason =
                format!("a secret has {} bytes, at least {} are needed", secret.len(), Secret::MIN_LEN);
            return Err(SetupError::new(place, &reason));
        }
        Ok(Key::new(secret))
    });
    keys.collect()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    fn ids(secret: &Secret) -> Vec<SecretId> {
        secret.keys().iter().map(|key| key.id).collect()
    }

    #[test]
    fn an_empty_line_makes_two_and_nothing_else_does() {
        let one = Secret::new(b"  a secret of 16+ bytes\n").unwrap();
        assert_eq!(ids(&one), ids(&Secret::new(b"a secret of 16+ bytes").unwrap()));
        assert_eq!(ids(&Secret::new(b"a secret of two\nlines that is one").unwrap()).len(), 1);
        let two = Secret::new(b"a secret of 16+ bytes\r\n \n\nanother one of 16+ bytes\n\n").unwrap();
        assert_eq!((ids(&two).len(), ids(&two)[0]), (2, ids(&one)[0]));
        for (text, told) in [
            (&b"short\n"[..], "has 5 bytes, at least 16"),
            (b"", "has 0 bytes"),
            (b"a secret of 16+ bytes\n\nshort", "has 5 bytes"),
            (b"a secret of 16+ bytes\n\nanother of 16+ bytes\n\na third of 16+ bytes", "holds 3 secrets"),
        ] {
            assert!(Secret::new(text).unwrap_err().to_string().contains(told), "{told}");
        }
    }

    #[test]
    fn files_are_read_again_and_bad_ones_change_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("secret");
        let secret = Secret::own(file.clone()).unwrap();
        assert_eq!(std::fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
        let (shared, first) = (secret.clone(), ids(&secret)[0]);
        assert_eq!(ids(&Secret::own(file.clone()).unwrap()), [first], "what is there stays");
        assert!(!secret.refresh().unwrap());
        std::fs::write(&file, "a secret of 16+ bytes").unwrap();
        assert!(secret.refresh().unwrap() && !shared.holds(&first), "clones share what is read");
        let second = ids(&secret);
        std::fs::write(&file, "").unwrap();
        assert!(secret.refresh().unwrap_err().to_string().contains("secret: a secret has 0 bytes"));
        std::fs::remove_file(&file).unwrap();
        assert!(secret.refresh().is_err());
        assert_eq!(ids(&secret), second);
        assert_eq!(format!("{secret:?}"), "<secret>");
    }
}
