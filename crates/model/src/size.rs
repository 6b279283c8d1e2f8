//! Sizes in bytes as configurations and flags write them.
//!
//! Source: upstream's `units.Base2Bytes`.

/// Parses a size in bytes from numbers with units: `10MB`, `1GiB512KiB`, `0`. All units are powers
/// of 1024. Only 0 may omit the unit.
pub fn parse_byte_size(text: &str) -> Result<u64, String> {
    let invalid = || format!("units: invalid {text:?}");
    let mut rest = text.trim();
    if rest.is_empty() {
        return Err(invalid());
    }

    let mut total: u64 = 0;
    while !rest.is_empty() {
        let digits = rest
            .find(|c: char| !c.is_ascii_digit() && c != '.')
            .unwrap_or(rest.len());
        let number: f64 = rest[..digits].parse().map_err(|_| invalid())?;
        rest = &rest[digits..];

        let len = rest
            .find(|c: char| c.is_ascii_digit())
            .unwrap_or(rest.len());
        let shift = match rest[..len].trim_end_matches('B').trim_end_matches('i') {
            // Prometheus accepts a number without a unit only if it is 0.
            "" if number == 0.0 || len > 0 => 0,
            "K" => 10,
            "M" => 20,
            "G" => 30,
            "T" => 40,
            "P" => 50,
            "E" => 60,
            _ => {
                return Err(format!(
                    "units: unknown unit {:?} in {text:?}",
                    &rest[..len]
                ));
            }
        };
        rest = &rest[len..];

        let bytes = number * (1u64 << shift) as f64;
        if !(0.0..=i64::MAX as f64).contains(&bytes) {
            return Err(invalid());
        }
        total = total.checked_add(bytes as u64).ok_or_else(invalid)?;
    }
    Ok(total)
}

/// Formats a size with the largest unit that divides it.
pub fn format_byte_size(bytes: u64) -> String {
    let units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
    let step = (1..units.len())
        .rev()
        .find(|i| bytes > 0 && bytes.is_multiple_of(1u64 << (10 * i)))
        .unwrap_or(0);
    format!("{}{}", bytes >> (10 * step), units[step])
}

/// Returns the anonymous resident memory of this process, which the kernel cannot reclaim.
pub fn resident_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let kib = status
        .lines()
        .find_map(|line| line.strip_prefix("RssAnon:"))?;
    Some(kib.trim_end_matches("kB").trim().parse::<u64>().ok()? << 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_parsed_and_formatted() {
        for (text, bytes) in [
            ("0", 0),
            ("10MB", 10 << 20),
            ("1GiB512KiB", (1 << 30) + (512 << 10)),
            ("1.5KB", 1536),
            ("100B", 100),
        ] {
            assert_eq!(parse_byte_size(text), Ok(bytes), "{text}");
        }

        for bad in ["", "100", "MB", "1XB", "-1MB", "1e300GB", "99999999999EB"] {
            assert!(parse_byte_size(bad).is_err(), "{bad}");
        }

        assert_eq!(format_byte_size(10 << 20), "10MiB");
        assert_eq!(format_byte_size(1500), "1500B");
        assert_eq!(format_byte_size(0), "0B");
    }
}
