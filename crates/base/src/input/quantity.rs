//! Numbers, sizes and durations.

use std::time::Duration;

use super::words::{ParseError, bare, trim};

/// The names of each unit of time. A month has 30.44 days, and a year 365.25.
const TIME_UNITS: [(&[&str], Duration); 10] = [
    (&["ns", "nsec", "nanos"], Duration::from_nanos(1)),
    (&["us", "µs", "usec"], Duration::from_micros(1)),
    (&["ms", "msec", "millis"], Duration::from_millis(1)),
    (
        &["s", "sec", "secs", "second", "seconds"],
        Duration::from_secs(1),
    ),
    (
        &["m", "min", "mins", "minute", "minutes"],
        Duration::from_mins(1),
    ),
    (
        &["h", "hr", "hrs", "hour", "hours"],
        Duration::from_hours(1),
    ),
    (&["d", "day", "days"], Duration::from_hours(24)),
    (
        &["w", "wk", "wks", "week", "weeks"],
        Duration::from_hours(7 * 24),
    ),
    (&["month", "months"], Duration::from_secs(2_630_016)),
    (
        &["y", "yr", "yrs", "year", "years"],
        Duration::from_secs(31_557_600),
    ),
];

/// A whole number.
pub(crate) fn integer(text: &str) -> Result<u64, ParseError> {
    text.parse().or(Err(ParseError::Invalid))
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
    times(number, factor)
}

/// How often `unit` fits into a time such as `1.5s` or `1h 30min`. A bare number counts `unit`.
pub(crate) fn duration(text: &str, unit: Duration) -> Result<u64, ParseError> {
    if split_number(text).1.is_empty() {
        return integer(text);
    }
    if text
        .split(|c: char| !c.is_alphabetic())
        .any(|name| name == "M")
    {
        return Err(ParseError::because("may mean minutes or months"));
    }
    let total = nanoseconds(&text.to_ascii_lowercase()).ok_or(ParseError::Invalid)?;
    if !total.is_multiple_of(unit.as_nanos()) {
        return Err(ParseError::Because(format!(
            "is not a multiple of {unit:?}"
        )));
    }
    u64::try_from(total / unit.as_nanos()).or(Err(ParseError::Invalid))
}

/// The sum of the numbers in `text`, each with one of the [`TIME_UNITS`]. `None` if a part is no whole
/// number of nanoseconds.
fn nanoseconds(mut text: &str) -> Option<u128> {
    let mut total = 0_u128;
    while !text.is_empty() {
        let (number, rest) = text.split_at(text.find(char::is_alphabetic)?);
        let (name, rest) = rest.split_at(
            rest.find(|c: char| !c.is_alphabetic())
                .unwrap_or(rest.len()),
        );
        let (_, unit) = TIME_UNITS.iter().find(|(names, _)| names.contains(&name))?;
        let number = number.replace(char::is_whitespace, "");
        let (whole, fraction) = number.split_once('.').unwrap_or((&number, ""));
        let digits: u128 = [whole, fraction].concat().parse().ok()?;
        let divisor = 10_u128.checked_pow(u32::try_from(fraction.len()).ok()?)?;
        let scaled = digits.checked_mul(unit.as_nanos())?;
        total = total.checked_add(scaled.is_multiple_of(divisor).then(|| scaled / divisor)?)?;
        text = rest.trim_start();
    }
    Some(total)
}

/// Parses a time on the command line.
pub fn seconds(text: &str) -> Result<u64, String> {
    let expected = "seconds, or a time such as 90s or 5min";
    duration(bare(text), Duration::from_secs(1))
        .map_err(|parse_error| parse_error.message(&format!("{text:?}"), expected))
}

/// The number at the start of `text`, and what follows it.
fn split_number(text: &str) -> (&str, &str) {
    let end = text.find(|c: char| !c.is_ascii_digit() && !"+_.,".contains(c));
    let (number, rest) = text.split_at(end.unwrap_or(text.len()));
    (number, trim(rest))
}

/// A decimal number times `factor`, rounded down.
fn times(number: &str, factor: u64) -> Result<u64, ParseError> {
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
    u64::try_from(product / divisor).or(Err(ParseError::Invalid))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_whole_number_has_neither_separators_nor_a_fraction() {
        for text in ["1024", "+1024", "01024"] {
            assert_eq!(integer(text), Ok(1024), "{text}");
        }
        for text in ["", ".", "-1", "1.5", "1,5", "1,024", "1.000", "1k", "1 2"] {
            assert!(integer(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_size_has_a_decimal_or_a_binary_unit() {
        for (text, bytes) in [
            ("1048576", 1 << 20),
            ("1048576 bytes", 1 << 20),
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
            ("1.5d", 129_600_000),
            ("1.500s", 1500),
            ("86 400\u{a0}s", 86_400_000),
            ("2000µs", 2),
            ("1 week", 604_800_000),
            ("1month", 2_630_016_000),
            ("1y", 31_557_600_000),
        ] {
            assert_eq!(milliseconds(text), Ok(expected), "{text}");
        }
        for text in [
            "", "s", "1.5", "-1s", "1M", "1h30", "1 eon", "1s!", "1,5s", "1.2.3s", "1 s s",
        ] {
            assert!(milliseconds(text).is_err(), "{text}");
        }
        assert_eq!(seconds("24h"), Ok(86400));
        assert!(seconds("1500ms").is_err_and(|reason| reason.contains("not a multiple of 1s")));
    }
}
