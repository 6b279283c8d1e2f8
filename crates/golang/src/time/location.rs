//! Loads time zones, including the system's local zone, and looks up their UTC offsets.

use std::path::Path;
use std::sync::{Arc, LazyLock};

use jiff::Timestamp;
use jiff::tz::{Offset, TimeZone};

const LOCALTIME: &str = "/etc/localtime";

/// As in Go, the local zone is determined once per process.
static LOCAL: LazyLock<Location> = LazyLock::new(|| {
    let tz = std::env::var_os("TZ").map(|tz| tz.to_string_lossy().into_owned());
    let zone = load_local_zone(tz.as_deref(), Path::new(LOCALTIME)).unwrap_or_else(|error| {
        tracing::warn!(%error, "failed to load the local time zone; using UTC");
        Zone::new("UTC", TimeZone::UTC)
    });
    Location(Some(Arc::new(Zone {
        is_local: true,
        ..zone
    })))
});

/// A time zone, like Go's `*time.Location`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Location(Option<Arc<Zone>>);

#[derive(Debug, PartialEq, Eq)]
struct Zone {
    name: String,
    rules: TimeZone,
    /// Whether the zone has a fixed offset. Its name is then also its abbreviation.
    is_fixed: bool,
    is_local: bool,
}

impl Zone {
    fn new(name: &str, rules: TimeZone) -> Self {
        Self {
            name: name.to_owned(),
            rules,
            is_fixed: false,
            is_local: false,
        }
    }

    fn from_tz_database(name: &str) -> Result<Self, String> {
        let rules = TimeZone::get(name).ok().filter(|rules| !rules.is_unknown());
        rules
            .map(|rules| Self::new(name, rules))
            .ok_or_else(|| format!("unknown time zone {name}"))
    }

    fn from_file(name: &str, path: &Path) -> Result<Self, String> {
        let failed = |error: &dyn std::fmt::Display| format!("{}: {error}", path.display());
        let bytes = std::fs::read(path).map_err(|error| failed(&error))?;
        Ok(Self::new(
            name,
            TimeZone::tzif(name, &bytes).map_err(|error| failed(&error))?,
        ))
    }
}

/// Loads the zone selected by `tz`, the value of `TZ`: a name or a file. Like Go, this does not
/// accept POSIX rules such as `KST-9`.
fn load_local_zone(tz: Option<&str>, localtime: &Path) -> Result<Zone, String> {
    match tz.map(|tz| tz.strip_prefix(':').unwrap_or(tz)) {
        None if !localtime.is_file() => Ok(Zone::new("UTC", TimeZone::UTC)),
        None | Some(LOCALTIME) => Zone::from_file("Local", localtime),
        Some("" | "UTC") => Ok(Zone::new("UTC", TimeZone::UTC)),
        Some(path) if path.starts_with('/') => Zone::from_file(path, Path::new(path)),
        Some(name) => Zone::from_tz_database(name),
    }
}

/// Returns the nearest instant that the zone database can represent.
fn clamped_timestamp(seconds: i64) -> Timestamp {
    Timestamp::from_second(seconds).unwrap_or(if seconds < 0 {
        Timestamp::MIN
    } else {
        Timestamp::MAX
    })
}

impl Location {
    /// The UTC time zone, like Go's `time.UTC`.
    pub const UTC: Self = Self(None);

    /// Returns the local time zone, like Go's `time.Local`: the zone named by `TZ`, or else the one
    /// in `/etc/localtime`.
    pub fn local() -> Self {
        LOCAL.clone()
    }

    /// Loads a time zone by name, like Go's `time.LoadLocation`.
    pub fn load(name: &str) -> Result<Self, String> {
        match name {
            "" | "UTC" => Ok(Self::UTC),
            "Local" => Ok(Self::local()),
            _ => Zone::from_tz_database(name).map(|zone| Self(Some(Arc::new(zone)))),
        }
    }

    /// Creates a time zone with a constant UTC offset in seconds, like Go's `time.FixedZone`. The
    /// offset must be less than 26 hours.
    pub(super) fn fixed_zone(name: &str, offset: i32) -> Self {
        let rules = TimeZone::fixed(Offset::from_seconds(offset).unwrap_or(Offset::UTC));
        Self(Some(Arc::new(Zone {
            is_fixed: true,
            ..Zone::new(name, rules)
        })))
    }

    pub(crate) fn name(&self) -> &str {
        self.0.as_ref().map_or("UTC", |zone| &zone.name)
    }

    pub(super) fn to_go_syntax(&self) -> String {
        match &self.0 {
            None => "time.UTC".into(),
            Some(zone) if zone.is_local => "time.Local".into(),
            Some(zone) => format!("time.Location({})", crate::quote_go_string(&zone.name)),
        }
    }

    /// Returns the zone's offset, in seconds east of UTC, at the Unix time `seconds`.
    pub(super) fn utc_offset_at(&self, seconds: i64) -> i32 {
        self.0.as_ref().map_or(0, |zone| {
            zone.rules.to_offset(clamped_timestamp(seconds)).seconds()
        })
    }

    /// Returns the zone's abbreviation at an instant, such as `CEST`. It may be empty.
    pub(super) fn abbreviation_at(&self, seconds: i64) -> String {
        match &self.0 {
            Some(zone) if !zone.is_fixed => zone
                .rules
                .to_offset_info(clamped_timestamp(seconds))
                .abbreviation()
                .into(),
            _ => self.name().into(),
        }
    }

    pub(crate) fn is_dst(&self, seconds: i64) -> bool {
        self.0.as_ref().is_some_and(|zone| {
            zone.rules
                .to_offset_info(clamped_timestamp(seconds))
                .dst()
                .is_dst()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_local_zone_comes_from_tz_or_localtime() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("zone");
        let missing = directory.path().join("missing");
        // Build a version 1 TZif time zone file with the single offset +09:00.
        let mut tzif = [b"TZif".as_slice(), &[0; 16]].concat();
        tzif.extend(
            [0u32, 0, 0, 0, 1, 4, 9 * 3600]
                .into_iter()
                .flat_map(u32::to_be_bytes),
        );
        tzif.extend(b"\0\0KST\0");
        std::fs::write(&file, tzif).unwrap();

        let offset = |tz, localtime: &Path| {
            load_local_zone(tz, localtime).map(|zone| {
                zone.rules
                    .to_offset(clamped_timestamp(1_767_576_600))
                    .seconds()
                    / 3600
            })
        };

        assert_eq!(offset(None, &file), Ok(9));
        assert_eq!(offset(None, &missing), Ok(0));
        assert_eq!(offset(Some(""), &file), Ok(0));
        assert_eq!(offset(Some(":Europe/Berlin"), &file), Ok(1));
        assert_eq!(offset(Some(":/etc/localtime"), &file), Ok(9));
        assert_eq!(offset(file.to_str(), &missing), Ok(9));
        assert_eq!(
            offset(Some("KST-9"), &file).unwrap_err(),
            "unknown time zone KST-9"
        );
    }
}
