//! Parsers for the values that users write: durations, sizes, percentages, bandwidths and path pairs.
//!
//! This is an internal crate of fleetbox. Environment variables, fault plans, CLI options and `#[fleetbox::test]` all
//! share it, so it must not depend on what a value is used for.
#![expect(missing_docs, reason = "only the crates of fleetbox use this one, at its exact version")]

use std::fmt;
use std::time::Duration;

pub const KIB: u64 = 1 << 10;
pub const MIB: u64 = 1 << 20;
pub const GIB: u64 = 1 << 30;
const TIB: u64 = 1 << 40;
/// The units of sizes and their letters, the largest first.
const UNITS: [(u64, &str); 4] = [(TIB, "T"), (GIB, "G"), (MIB, "M"), (KIB, "K")];
const SECOND_NS: u64 = 1_000_000_000;
/// The longest time that is accepted: adding it to the current time cannot overflow.
const TIME_MAX: Duration = Duration::from_secs(u32::MAX as u64);
/// Any more digits after the decimal point are ignored, because they are too small to matter.
const FRACTION_DIGITS_MAX: usize = 18;

const TIME_HINT: &str = "use a duration such as 30s, 5m or 1m30s (default unit: seconds)";
const SIZE_HINT: &str = "use a size such as 512M, 2G or 1.5G";

/// The reason why a value was rejected. The text completes the sentence "VALUE is …".
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refused {
    pub why: String,
    pub hint: Option<&'static str>,
}

impl Refused {
    pub fn new(why: impl Into<String>, hint: &'static str) -> Self {
        Self { why: why.into(), hint: Some(hint) }
    }

    pub fn bare(why: impl Into<String>) -> Self {
        Self { why: why.into(), hint: None }
    }
}

impl fmt::Display for Refused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.why)
    }
}

impl std::error::Error for Refused {}

/// `HOST:GUEST`, with options after another colon.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PathPair {
    pub host: String,
    pub guest: String,
    options: Vec<String>,
}

impl PathPair {
    /// Docker's mount options that are accepted and ignored. No security label blocks a guest's access, and a mount is
    /// always at least as consistent as they ask.
    const WITHOUT_EFFECT: [&str; 7] =
        ["z", "Z", "cached", "delegated", "consistent", "nocopy", "rprivate"];

    /// Parses a live mount, a host directory that the guest can write to unless it is marked read-only.
    pub fn mount(text: &str) -> Result<Self, Refused> {
        let hint = "write HOST:GUEST, or HOST:GUEST:ro, such as .:/src";
        let mount = Self::parse(text, &["ro", "readonly", "rw"], hint)?;
        if mount.is_read_only() && mount.has("rw") {
            return Err(Refused::new("both read-only and writable", hint));
        }
        Ok(mount)
    }

    /// Parses a fixture, a read-only copy of a host directory. The option `modes` keeps its permission bits.
    pub fn fixture(text: &str) -> Result<Self, Refused> {
        let hint = "write HOST:GUEST, or HOST:GUEST:modes, such as ./site:/srv/site; for write access, use a mount \
            instead";
        Self::parse(text, &["ro", "readonly", "modes"], hint)
    }

    /// Parses a single file to copy to the guest, which takes no options.
    pub fn file(text: &str) -> Result<Self, Refused> {
        Self::parse(text, &[], "write HOST:GUEST, such as motd:/etc/motd")
    }

    /// Splits `HOST:GUEST[:OPTIONS]`, and refuses any option that is not in `allowed`.
    fn parse(text: &str, allowed: &[&str], hint: &'static str) -> Result<Self, Refused> {
        // The host path may contain colons, so split where the absolute guest path starts. A relative guest path is
        // split off too, so that the caller can refuse it with a precise message. `dir:ro` has no guest path at all.
        let colon = text
            .rfind(":/")
            .or_else(|| text.find(':').filter(|colon| !Self::is_options(&text[colon + 1..])));
        let colon = colon.ok_or_else(|| Refused::new("not a pair of paths", hint))?;

        // The guest path may contain colons too, as in `ifcfg-eth0:1`, so only remove suffixes that look like options.
        let mut guest = &text[colon + 1..];
        let mut options = Vec::new();
        while let Some((path, suffix)) = guest.rsplit_once(':')
            && Self::is_options(suffix)
        {
            guest = path;
            options.extend(suffix.split(','));
        }
        options.retain(|word| !word.is_empty() && !Self::WITHOUT_EFFECT.contains(word));

        if let Some(word) = options.iter().find(|word| !allowed.contains(word)) {
            return Err(Refused::new(format!("not valid with the option {word:?}"), hint));
        }
        Self::refuse_mistyped_option(guest)?;
        Ok(Self {
            host: text[..colon].into(),
            guest: guest.into(),
            options: options.into_iter().map(Into::into).collect(),
        })
    }

    /// Refuses a guest path that ends in something like `:r0` or `,ro`. It would give a writable mount in the wrong place.
    fn refuse_mistyped_option(guest: &str) -> Result<(), Refused> {
        const OPTIONS: [&str; 9] = [
            "ro",
            "rw",
            "readonly",
            "read-only",
            "modes",
            "cached",
            "delegated",
            "consistent",
            "nocopy",
        ];
        let hint = "write options after a colon, as in HOST:GUEST:ro; if a directory really has this name, end its path with a slash";
        let name = guest.rsplit_once('/').map_or(guest, |(_, name)| name);
        for suffix in name.split([':', ',', ';']).skip(1) {
            let word = suffix.trim().to_ascii_lowercase();
            // Without a colon, only an exact option is suspicious.
            let is_meant =
                |option: &&str| *option == word || name.contains(':') && is_typo_of(&word, option);
            if let Some(option) = OPTIONS.into_iter().find(is_meant) {
                let why =
                    format!("ambiguous: {suffix:?} looks like a mistyped option \":{option}\"");
                return Err(Refused::new(why, hint));
            }
        }
        Ok(())
    }

    /// Whether the text after a colon is meant as options, rather than as part of a path. This also recognizes options of
    /// Docker and mount(8) that fleetbox does not support, so that they are refused instead of becoming part of the path.
    fn is_options(suffix: &str) -> bool {
        let others = "ro rw r w readonly read-only read_only readwrite read-write mode modes shared rshared slave rslave private \
                      unbindable runbindable bind rbind copy exec noexec suid nosuid dev nodev U O idmap";
        let mut words = others.split(' ').chain(Self::WITHOUT_EFFECT).chain([""]);
        // Options can also be a mode such as `0644`, a list such as `ro,z`, or a setting such as `uid=0`.
        let is_mode = (3..=4).contains(&suffix.len()) && u32::from_str_radix(suffix, 8).is_ok();
        is_mode
            || suffix.contains([',', '=']) && !suffix.contains('/')
            || words.any(|word| word.eq_ignore_ascii_case(suffix.trim()))
    }

    pub fn has(&self, option: &str) -> bool {
        self.options.iter().any(|own| own == option)
    }

    pub fn is_read_only(&self) -> bool {
        self.has("ro") || self.has("readonly")
    }
}

/// Whether the words differ by one missing, extra or wrong character, or by two swapped neighbours.
fn is_typo_of(typed: &str, word: &str) -> bool {
    // Remove what the words have in common at both ends. The rest is the difference.
    let common = typed.chars().zip(word.chars()).take_while(|(a, b)| a == b).count();
    let mut typed: Vec<char> = typed.chars().skip(common).collect();
    let mut word: Vec<char> = word.chars().skip(common).collect();
    while !typed.is_empty() && typed.last() == word.last() {
        typed.pop();
        word.pop();
    }
    match (&typed[..], &word[..]) {
        ([] | [_], [] | [_]) => true,
        ([a, b], [c, d]) => a == d && b == c,
        _ => false,
    }
}

/// Parses a nonzero duration.
pub fn time(text: &str) -> Result<Duration, Refused> {
    match time_or_zero(text)? {
        Duration::ZERO => Err(Refused::new("too short: it must be more than 0", TIME_HINT)),
        time => Ok(time),
    }
}

/// Parses a duration such as `30s`, `1.5h`, `1m30s` or `2days 3h` (default unit: seconds). Units are case-insensitive,
/// because people who write `5M` mean minutes, not months.
///
/// This does not use `humantime`, whose version 2.4 panics on `18446744073709551615s 1000ms`.
pub fn time_or_zero(text: &str) -> Result<Duration, Refused> {
    let refused = || Refused::new("not a duration", TIME_HINT);
    let text = text.trim().to_ascii_lowercase();
    let mut ns = 0_u128;
    let mut rest = text.as_str();
    loop {
        let (number, after) = split_number(rest);
        let end = after.find(|c: char| !c.is_alphabetic()).unwrap_or(after.len());
        // Only a bare number defaults to seconds. In `1m30`, the second number lacks a unit.
        let unit = if number == text { "s" } else { &after[..end] };
        let part = unit_ns(unit).and_then(|unit_ns| scaled(number, unit_ns)).ok_or_else(refused)?;
        ns = ns.saturating_add(part);
        rest = after[end..].trim_start();
        if rest.is_empty() {
            break;
        }
    }
    let seconds = ns / u128::from(SECOND_NS);
    let ns = ns % u128::from(SECOND_NS);
    match u64::try_from(seconds).map(|seconds| Duration::new(seconds, ns as u32)) {
        Ok(time) if time <= TIME_MAX => Ok(time),
        _ => Err(Refused::new("too long: it can be at most 136 years", TIME_HINT)),
    }
}

/// Parses a duration with an optional sign, and returns it in milliseconds.
pub fn jump_ms(text: &str) -> Result<i64, Refused> {
    let (sign, length) = match text.strip_prefix('-') {
        Some(rest) => (-1, rest),
        None => (1, text.strip_prefix('+').unwrap_or(text)),
    };
    // The cast cannot overflow, because a duration is at most `TIME_MAX`.
    Ok(sign * time_or_zero(length)?.as_millis() as i64)
}

/// Parses a size and returns it in bytes. `unit` is the default unit.
pub fn bytes(text: &str, unit: u64) -> Result<u64, Refused> {
    u64::try_from(size(text, unit)?).map_err(|_| Refused::bare("too large"))
}

/// Parses a size that must be a whole number of `unit`, from `min` to `max`.
pub fn whole(text: &str, unit: u64, min: u32, max: u32) -> Result<u32, Refused> {
    let bytes = size(text, unit)?;
    let unit_bytes = u128::from(unit);
    if bytes > u128::from(max) * unit_bytes {
        return Err(Refused::bare(format!(
            "too large: it can be at most {}",
            format_size(max, unit)
        )));
    }
    if bytes < u128::from(min) * unit_bytes {
        return Err(Refused::bare(format!(
            "too small: it must be at least {}",
            format_size(min, unit)
        )));
    }
    if !bytes.is_multiple_of(unit_bytes) {
        let letter = UNITS.iter().find(|(size, _)| *size == unit).map_or("", |(_, letter)| letter);
        return Err(Refused::new(format!("not a whole number of {letter}iB"), SIZE_HINT));
    }
    Ok((bytes / unit_bytes) as u32)
}

/// Parses a percentage or fraction, such as `10%` or `0.1`.
pub fn share(text: &str) -> Result<f64, Refused> {
    let refused = || {
        Refused::new(
            "not a percentage or fraction",
            "use a value from 0% to 100%, such as 10% or 0.1",
        )
    };
    let (number, whole) = match text.strip_suffix('%') {
        Some(number) => (number, 100.0),
        None => (text, 1.0),
    };
    let number: f64 = number.trim().parse().map_err(|_| refused())?;
    if (0.0..=whole).contains(&number) { Ok(number / whole) } else { Err(refused()) }
}

/// Parses a bandwidth such as `512kbit`, `10mbit` or `1gbit`; the units are powers of 1000.
pub fn kbit_per_s(text: &str) -> Result<u64, Refused> {
    let refused =
        || Refused::new("not a bandwidth", "use a bandwidth such as 512kbit, 10mbit or 1gbit");
    let text = text.to_ascii_lowercase();
    let (number, unit) = split_number(text.strip_suffix("/s").unwrap_or(&text));
    let factor = match unit {
        "kbit" => 1,
        "mbit" => 1000,
        "gbit" => 1_000_000,
        _ => return Err(refused()),
    };
    let kbit = scaled(number, factor).and_then(|kbit| u64::try_from(kbit).ok());
    kbit.filter(|kbit| *kbit > 0).ok_or_else(refused)
}

/// Parses a number and a unit that is a power of 1024, in bytes; a number alone is in `unit`.
///
/// No crate does this: `bytesize` reads G as 1000 M and has no default unit, and `parse-size` 1.1 overflows on
/// 184467440737095516155.
fn size(text: &str, unit: u64) -> Result<u128, Refused> {
    let (number, suffix) = split_number(text);
    let factor = match suffix.to_ascii_uppercase().as_str() {
        "" => Some(unit),
        "B" => Some(1),
        "K" | "KB" | "KIB" => Some(KIB),
        "M" | "MB" | "MIB" => Some(MIB),
        "G" | "GB" | "GIB" => Some(GIB),
        "T" | "TB" | "TIB" => Some(TIB),
        _ => None,
    };
    let bytes = factor.and_then(|factor| scaled(number, factor));
    bytes.ok_or_else(|| Refused::new("not a size", SIZE_HINT))
}

/// A size as a user would write it.
fn format_size(count: u32, unit: u64) -> String {
    let bytes = u64::from(count) * unit;
    let fits = UNITS.iter().find(|(unit, _)| bytes.is_multiple_of(*unit));
    fits.map_or_else(|| bytes.to_string(), |(unit, letter)| format!("{}{letter}", bytes / unit))
}

/// The length of a unit of time. Months and years have their average length, as in the times that `humantime` writes.
fn unit_ns(unit: &str) -> Option<u64> {
    Some(match unit {
        "ns" | "nsec" | "nanos" => 1,
        "us" | "µs" | "usec" => 1_000,
        "ms" | "msec" | "millis" => 1_000_000,
        "s" | "sec" | "secs" | "second" | "seconds" => SECOND_NS,
        "m" | "min" | "mins" | "minute" | "minutes" => 60 * SECOND_NS,
        "h" | "hr" | "hrs" | "hour" | "hours" => 3_600 * SECOND_NS,
        "d" | "day" | "days" => 86_400 * SECOND_NS,
        "w" | "wk" | "wks" | "week" | "weeks" => 604_800 * SECOND_NS,
        "month" | "months" => 2_630_016 * SECOND_NS,
        "y" | "yr" | "yrs" | "year" | "years" => 31_557_600 * SECOND_NS,
        _ => return None,
    })
}

/// Splits the text into the number at its beginning and what follows.
fn split_number(text: &str) -> (&str, &str) {
    let end = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
    let (number, rest) = text.split_at(end);
    (number, rest.trim_start())
}

/// Whether a shell accepts the name for a variable.
pub fn is_variable(name: &[u8]) -> bool {
    let word = |b: &u8| b.is_ascii_alphanumeric() || *b == b'_';
    name.first().is_some_and(|b| !b.is_ascii_digit()) && name.iter().all(word)
}

/// Multiplies a decimal number such as `1.5` by `factor`, in integers so that the result is exact. A product that is too
/// large becomes `u128::MAX`, which callers report as too large rather than as malformed.
fn scaled(number: &str, factor: u64) -> Option<u128> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));
    let digits = |text: &str| !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
    if !digits(whole) || !digits(fraction) {
        return None;
    }
    let whole = whole.parse().unwrap_or(u128::MAX);
    let factor = u128::from(factor);
    let fraction = &fraction[..fraction.len().min(FRACTION_DIGITS_MAX)];
    let numerator: u128 = fraction.parse().ok()?;
    let scaled_fraction = numerator * factor / 10_u128.pow(fraction.len() as u32);
    Some(whole.saturating_mul(factor).saturating_add(scaled_fraction))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_alone_is_seconds_and_units_add_up() {
        for (text, ms) in [
            ("90", 90_000),
            ("1.5", 1_500),
            ("0", 0),
            ("30s", 30_000),
            ("1.200s", 1_200),
            ("5m", 300_000),
            ("5M", 300_000),
            ("1m30s", 90_000),
            ("1h 30m", 5_400_000),
            ("1.5h", 5_400_000),
            ("2 days", 172_800_000),
            ("50ms", 50),
        ] {
            assert_eq!(time_or_zero(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        assert_eq!(time("1.000000001s"), Ok(Duration::new(1, 1)));
        for bad in ["", " ", "-1", "-5ms", "x", "s", "1m30", "1 2s", "1.s", "1.2.3s", "5 parsecs"] {
            assert_eq!(time_or_zero(bad).unwrap_err().why, "not a duration", "{bad}");
        }
        for long in ["99999999999999999999", "140years", "18446744073709551615s 1000ms"] {
            assert_eq!(
                time_or_zero(long).unwrap_err().why,
                "too long: it can be at most 136 years"
            );
        }
        assert!(time("0").is_err() && time("0s").is_err());
    }

    #[test]
    fn jumps_have_a_sign() {
        assert_eq!(jump_ms("90s"), Ok(90_000));
        assert_eq!(jump_ms("+1h 30m"), Ok(5_400_000));
        assert_eq!(jump_ms("-250ms"), Ok(-250));
        assert_eq!(jump_ms("-90"), Ok(-90_000));
        for bad in ["", "--1s", "+", "900000000000000years"] {
            assert!(jump_ms(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn sizes_take_units_and_have_bounds() {
        assert_eq!(bytes("4", 1), Ok(4));
        assert_eq!(bytes("0.5", GIB), Ok(512 << 20));
        assert_eq!(bytes("100G", 1), Ok(100 << 30));
        assert_eq!(bytes("0.1K", 1), Ok(102));
        assert_eq!(bytes("1.9999999999999999999999K", 1), Ok(2047));
        assert_eq!(bytes("184467440737095516155", 1).unwrap_err().why, "too large");
        let mib = |text| whole(text, MIB, 128, 4 << 20);
        for (text, count) in
            [("2048", 2048), ("512M", 512), ("2g", 2048), ("2GiB", 2048), ("1.5G", 1536)]
        {
            assert_eq!(mib(text), Ok(count), "{text}");
        }
        for (text, why) in [
            ("1", "too small: it must be at least 128M"),
            ("2K", "too small: it must be at least 128M"),
            ("4294967295", "too large: it can be at most 4T"),
            ("99999999999G", "too large: it can be at most 4T"),
            ("184467440737095516155", "too large: it can be at most 4T"),
            ("200000000.5K", "not a whole number of MiB"),
            ("", "not a size"),
            ("G", "not a size"),
            ("1.", "not a size"),
            (".5G", "not a size"),
            ("1.5.1G", "not a size"),
            ("1e3", "not a size"),
            ("-1", "not a size"),
        ] {
            assert_eq!(mib(text).unwrap_err().why, why, "{text}");
        }
    }

    #[test]
    fn a_variable_has_a_name_that_a_shell_accepts() {
        assert!(["A", "_a1", "LANG"].iter().all(|name| is_variable(name.as_bytes())));
        for bad in ["", "1A", "A-B", "A B", "Ä", "A="] {
            assert!(!is_variable(bad.as_bytes()), "{bad}");
        }
    }

    #[test]
    fn shares_and_bandwidths_take_units() {
        assert_eq!(share("10%"), Ok(0.1));
        assert_eq!(share("0.1"), Ok(0.1));
        assert_eq!(share("1"), Ok(1.0));
        assert_eq!(kbit_per_s("10mbit"), Ok(10_000));
        assert_eq!(kbit_per_s("1.5Mbit/s"), Ok(1_500));
        for bad in ["", "%", "101%", "-1%", "1.5", "nan", "inf"] {
            assert!(share(bad).is_err(), "{bad}");
        }
        for bad in ["", "10", "0mbit", "-1mbit", "10mb", "99999999999999gbit"] {
            assert!(kbit_per_s(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn an_option_of_docker_is_never_part_of_a_path() {
        for (text, is_read_only) in [
            ("a:b:/x:ro,z", true),
            ("a:b:/x:Z,readonly", true),
            ("a:b:/x:rw", false),
            ("a:b:/x:", false),
        ] {
            let mount = PathPair::mount(text).unwrap();
            assert_eq!(
                (&*mount.host, &*mount.guest, mount.is_read_only()),
                ("a:b", "/x", is_read_only)
            );
        }
        assert!(PathPair::fixture("d:/x:modes,ro").unwrap().has("modes"));
        for text in ["d:/x:ro,rw", "d:/x:rshared", "d:/x:RO", "type=bind,src=d,dst=/x"] {
            assert!(PathPair::mount(text).is_err(), "{text}");
        }
        assert!(PathPair::fixture("d:/x:rw").is_err() && PathPair::file("d:/x:0600").is_err());
    }

    #[test]
    fn a_mistyped_option_does_not_become_part_of_the_path() {
        for parse in [PathPair::mount, PathPair::fixture, PathPair::file] {
            for suffix in [
                ":r0",
                ":or",
                ":roo",
                ":rö",
                ":Readonyl",
                ":mods",
                ":r0:z",
                ":ro:x",
                ":ro;z",
                ",ro",
                ";ro",
            ] {
                let refused = parse(&format!("d:/x{suffix}")).unwrap_err();
                assert!(refused.why.contains("mistyped"), "{suffix}: {refused}");
            }
            for guest in ["/ifcfg-eth0:1", "/x:latest", "/x:r0/", "/x:ro/y", "/c,go", "/ro"] {
                assert_eq!(parse(&format!("d:{guest}")).unwrap().guest, guest);
            }
        }
    }
}
