//! Writes the numbers and names in facts.

/// The length to which Docker shortens a digest.
const DIGEST_LENGTH: usize = 12;

/// Writes about three significant digits.
pub(super) fn number(value: f64) -> String {
    let decimals = (2.0 - value.abs().log10().floor()).clamp(0.0, 6.0) as i32;
    let factor = 10f64.powi(decimals);
    ((value * factor).round() / factor).to_string()
}

pub(super) fn percent(share: f64) -> String {
    format!("{} %", (100.0 * share).floor())
}

/// Writes an amount of a Kubernetes resource, such as `memory` or `limits.cpu`.
pub(super) fn quantity(resource: &str, value: f64) -> String {
    if !["memory", "storage", "bytes"]
        .iter()
        .any(|it| resource.ends_with(it))
    {
        return number(value);
    }
    let units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
    let step = ((value.abs().log2() / 10.0) as usize).min(units.len() - 1);
    format!(
        "{} {}",
        number(value / 1024f64.powi(step as i32)),
        units[step]
    )
}

pub(super) fn duration(ms: f64) -> String {
    match ms / 60e3 {
        minutes @ ..120.0 => format!("{} min", minutes.ceil()),
        minutes @ ..2880.0 => format!("{} h", (minutes / 6.0).round() / 10.0),
        minutes => format!("{} days", (minutes / 1440.0).round()),
    }
}

/// Splits an image into its repository and its tag, or else the beginning of its digest.
fn split_image(image: &str) -> (&str, &str) {
    let (name, digest) = image.split_once('@').unwrap_or((image, ""));
    let digest = digest.strip_prefix("sha256:").unwrap_or(digest);
    // The port of a registry also follows a colon.
    let tagged = name.rsplit_once(':').filter(|it| !it.1.contains('/'));
    tagged.unwrap_or(match digest {
        "" => (name, "latest"),
        _ => (name, digest.get(..DIGEST_LENGTH).unwrap_or(digest)),
    })
}

/// Leaves out a digest that follows a tag.
pub(super) fn short_image(image: &str) -> String {
    let (repository, tag) = split_image(image);
    format!("{repository}:{tag}")
}

/// Writes only the parts in which two images differ.
pub(super) fn images(from: &str, to: &str) -> String {
    match (split_image(from), split_image(to)) {
        (old, new) if old == new => format!("{} → another digest of it", old.1),
        (old, new) if old.0 == new.0 => format!("{} → {}", old.1, new.1),
        _ => format!("{} → {}", short_image(from), short_image(to)),
    }
}

pub(super) fn share_of_pods(affected: usize, all: usize, are_new: bool) -> String {
    let new = if are_new { "new " } else { "" };
    match (affected, all) {
        (1, 1) => format!("its {new}pod"),
        (2, 2) => format!("both {new}pods"),
        _ if affected == all => format!("all {all} {new}pods"),
        _ => format!("{affected} of {all} {new}pods"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn amounts_have_three_digits_and_their_unit() {
        for (resource, value, expected) in [
            ("memory", 268_435_456.0, "256 MiB"),
            ("requests.storage", 1.5 * 1024f64.powi(4), "1.5 TiB"),
            ("memory", 0.0, "0 B"),
            ("cpu", 0.25, "0.25"),
            ("cpu", 0.0, "0"),
            ("pods", 1234.0, "1234"),
        ] {
            assert_eq!(quantity(resource, value), expected);
        }
    }

    #[test]
    fn images_are_written_by_what_differs() {
        for (from, to, expected) in [
            ("r:5000/a:1.7", "r:5000/a:1.8@sha256:ab", "1.7 → 1.8"),
            ("r:5000/a", "r:5000/b", "r:5000/a:latest → r:5000/b:latest"),
            ("a@sha256:0123456789abcdef", "a:2", "0123456789ab → 2"),
            ("a:1@sha256:ab", "a:1@sha256:cd", "1 → another digest of it"),
        ] {
            assert_eq!(images(from, to), expected);
        }
    }
}
