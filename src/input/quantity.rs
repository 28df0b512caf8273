//! Numbers, sizes and durations.

use std::time::Duration;

use super::words::{ParseError, bare, trim};

const SECOND: u64 = 1000;
/// The names of each unit of time, in the singular, and its milliseconds.
const TIME_UNITS: [(&[&str], u64); 6] = [
    (&["ms", "msec", "millisecond"], 1),
    (&["s", "sec", "second"], SECOND),
    (&["m", "min", "minute"], 60 * SECOND),
    (&["h", "hr", "hour"], 60 * 60 * SECOND),
    (&["d", "day"], 24 * 60 * 60 * SECOND),
    (&["w", "week"], 7 * 24 * 60 * 60 * SECOND),
];

/// A whole number: `1024`, `1_024`, `1,024` or `1024.0`.
pub(crate) fn integer(text: &str) -> Result<u64, ParseError> {
    let mut groups = text.split(',');
    let is_grouped = groups.next().is_some_and(|first| !first.starts_with('0'))
        && groups.all(|group| group.len() == 3);
    let number = match is_grouped {
        true => text.replace(',', ""),
        false => text.to_owned(),
    };
    match times(&number, 1)? {
        (whole, true) => Ok(whole),
        (_, false) => Err(ParseError::Invalid),
    }
}

/// Bytes. `MB` is 1000 times 1000; `MiB` is 1024 times 1024, and so is `M`, as in systemd.
pub(crate) fn size(text: &str) -> Result<u64, ParseError> {
    let (number, unit) = split_number(text);
    let unit = unit.to_ascii_lowercase();
    if ["", "b", "byte", "bytes"].contains(&unit.as_str()) {
        return integer(number);
    }
    let mut prefixes = ['k', 'm', 'g', 't'].into_iter().zip(1..);
    let found = prefixes.find_map(|(prefix, power)| Some((unit.strip_prefix(prefix)?, power)));
    let factor = match found {
        Some(("b", power)) => 1000_u64.pow(power),
        Some(("" | "i" | "ib", power)) => 1024_u64.pow(power),
        _ => return Err(ParseError::Invalid),
    };
    Ok(times(number, factor)?.0)
}

/// How often `unit` fits into a time such as `1.5s` or `1h 30min`. A bare number counts `unit`.
pub(crate) fn duration(text: &str, unit: Duration) -> Result<u64, ParseError> {
    if split_number(text).1.is_empty() {
        return integer(text);
    }
    let (mut rest, mut total) = (text, Duration::ZERO);
    while !rest.is_empty() {
        let (number, after) = split_number(rest);
        let end = after.find(|c: char| !c.is_ascii_alphabetic());
        let (name, after) = after.split_at(end.unwrap_or(after.len()));
        let (milliseconds, _) = times(number, time_unit(name)?)?;
        total = total.saturating_add(Duration::from_millis(milliseconds));
        rest = trim(after);
    }
    match total.as_millis().is_multiple_of(unit.as_millis()) {
        true => u64::try_from(total.as_millis() / unit.as_millis()).or(Err(ParseError::Invalid)),
        false => Err(ParseError::Because(format!(
            "is not a multiple of {unit:?}"
        ))),
    }
}

/// Parses a time on the command line.
pub(crate) fn seconds(text: &str) -> Result<u64, String> {
    let expected = "seconds, or a time such as 90s or 5min";
    duration(bare(text), Duration::from_secs(1))
        .map_err(|parse_error| parse_error.message(&format!("{text:?}"), expected))
}

fn time_unit(name: &str) -> Result<u64, ParseError> {
    if name == "M" {
        return Err(ParseError::because("may mean minutes or months"));
    }
    let name = name.to_ascii_lowercase();
    let find = |name: &str| TIME_UNITS.iter().find(|(names, _)| names.contains(&name));
    let unit = find(&name).or_else(|| find(name.strip_suffix('s')?));
    unit.map(|(_, length)| *length).ok_or(ParseError::Invalid)
}

/// The number at the start of `text`, and what follows it.
fn split_number(text: &str) -> (&str, &str) {
    let end = text.find(|c: char| !c.is_ascii_digit() && !"+_.,".contains(c));
    let (number, rest) = text.split_at(end.unwrap_or(text.len()));
    (number, trim(rest))
}

/// A decimal number times `factor`, rounded down, and whether that is exact.
fn times(number: &str, factor: u64) -> Result<(u64, bool), ParseError> {
    let number = number.replace('_', "");
    let (whole, fraction) = number.split_once(['.', ',']).unwrap_or((&number, ""));
    let digits: u64 = [whole, fraction]
        .concat()
        .parse()
        .or(Err(ParseError::Invalid))?;
    if fraction.len() == 3 && (1..=3).contains(&whole.len()) && !whole.starts_with('0') {
        let cause = "may have a decimal point or a separator of thousands";
        return Err(ParseError::because(cause));
    }
    let places = u32::try_from(fraction.len()).ok();
    let divisor = places.and_then(|places| 10_u128.checked_pow(places));
    let divisor = divisor.ok_or(ParseError::Invalid)?;
    let product = u128::from(digits) * u128::from(factor);
    let rounded = u64::try_from(product / divisor).or(Err(ParseError::Invalid))?;
    Ok((rounded, product.is_multiple_of(divisor)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_whole_number_may_have_separators_and_a_fraction_of_zero() {
        for text in ["1024", "+1024", "01024", "1_024", "1,024", "1024.0"] {
            assert_eq!(integer(text), Ok(1024), "{text}");
        }
        for text in ["", ".", "-1", "1.5", "1,5", "0,500", "1.000", "1k", "1 2"] {
            assert!(integer(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_size_has_a_decimal_or_a_binary_unit() {
        for (text, bytes) in [
            ("1048576", 1 << 20),
            ("1,048,576 bytes", 1 << 20),
            ("1KiB", 1 << 10),
            ("256MB", 256_000_000),
            ("256 mb", 256_000_000),
            ("256mib", 1 << 28),
            ("256Mi", 1 << 28),
            ("256M", 1 << 28),
            ("1.5GiB", 3 << 29),
            ("1,5 GB", 1_500_000_000),
            ("0.125GiB", 1 << 27),
        ] {
            assert_eq!(size(text), Ok(bytes), "{text}");
        }
        for text in ["", "MiB", "-1MiB", "1.5", "1,500MB", "1PB", "99999999TiB"] {
            assert!(size(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_duration_is_counted_in_the_unit_of_its_key() {
        let milliseconds = |text| duration(text, Duration::from_millis(1));
        for (text, expected) in [
            ("150", 150),
            ("150ms", 150),
            ("1s", 1000),
            ("1.5 S", 1500),
            ("2 mins", 120_000),
            ("1h30m", 5_400_000),
            ("1 day 1 hour", 90_000_000),
        ] {
            assert_eq!(milliseconds(text), Ok(expected), "{text}");
        }
        for text in ["", "s", "1.5", "-1s", "1M", "1h30", "1 year", "1s!"] {
            assert!(milliseconds(text).is_err(), "{text}");
        }
        assert_eq!(seconds("24h"), Ok(86400));
        assert!(seconds("1500ms").is_err_and(|reason| reason.contains("not a multiple of 1s")));
    }
}
