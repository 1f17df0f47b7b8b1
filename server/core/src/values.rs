//! Parsers for the values of flags: booleans, numbers, durations, URLs and member lists. They accept the same syntax as
//! Go's standard library and etcd, so that existing command lines keep working. They serve both the flags of a member
//! and those of sub-commands such as `daymark snapshot`. The parsers check syntax only, and resolve no host names.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use crate::go_duration;

/// Parses a boolean like Go's `strconv.ParseBool`.
pub fn parse_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

/// Why a text is not a number.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum NumberError {
    /// The text does not have the syntax of a number.
    Syntax,
    /// The number does not fit into the type.
    Range,
}

/// Parses a number like Go's `strconv.ParseUint` with base 0: `31`, `0x1F`, `0b1`, `0o7`, `07` (octal) or `1_000`.
pub fn parse_unsigned(text: &str) -> Result<u64, NumberError> {
    let lower = text.to_ascii_lowercase();
    let (base, digits) = match lower.as_bytes() {
        [b'0', b'x', ..] => (16, &lower[2..]),
        [b'0', b'b', ..] => (2, &lower[2..]),
        [b'0', b'o', ..] => (8, &lower[2..]),
        [b'0', _, ..] => (8, &lower[1..]),
        _ => (10, &lower[..]),
    };
    // An underscore stands between digits, or between a prefix and the first digit.
    let misplaced = text.starts_with('_') || digits.ends_with('_') || digits.contains("__");
    let digits = digits.replace('_', "");
    if misplaced || digits.is_empty() || !digits.chars().all(|digit| digit.is_digit(base)) {
        return Err(NumberError::Syntax);
    }
    // Only the size can be wrong now.
    u64::from_str_radix(&digits, base).map_err(|_| NumberError::Range)
}

/// Like [`parse_unsigned`], with an optional sign. This is Go's `strconv.ParseInt` with base 0.
pub fn parse_signed(text: &str) -> Result<i64, NumberError> {
    let (negative, digits) = match text.as_bytes() {
        [b'-', ..] => (true, &text[1..]),
        [b'+', ..] => (false, &text[1..]),
        _ => (false, text),
    };
    let size = i128::from(parse_unsigned(digits)?);
    i64::try_from(if negative { -size } else { size }).map_err(|_| NumberError::Range)
}

/// Parses a size with a unit into bytes: `8GiB` and `8Gi` count in powers of 1024, `1.5GB` in powers of 1000. Returns
/// `None` for a plain number, which each caller reads by its own rules, and for `8G`, which Docker and Kubernetes read
/// differently.
pub fn parse_size(text: &str) -> Option<u64> {
    let (number, unit) = text.split_at(text.find(|letter: char| !letter.is_ascii_digit() && letter != '.')?);
    let unit = unit.strip_prefix(' ').unwrap_or(unit).to_ascii_lowercase();
    let power = |prefix: &str| (1..).zip(["k", "m", "g", "t"]).find(|(_, known)| *known == prefix).map(|(it, _)| it);
    let factor = match (unit.strip_suffix("ib").or(unit.strip_suffix('i')), unit.strip_suffix('b')) {
        (Some(prefix), _) => 1024_u128.pow(power(prefix)?),
        (None, Some("")) => 1,
        (None, prefix) => 1000_u128.pow(power(prefix?)?),
    };
    let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));
    let part = fraction.parse::<u128>().ok()?.checked_mul(factor)? / 10_u128.checked_pow(fraction.len() as u32)?;
    whole.parse::<u128>().ok()?.checked_mul(factor)?.checked_add(part)?.try_into().ok()
}

/// Parses the value of a command's flag that is a size: a decimal number of bytes, or what [`parse_size`] reads.
pub fn size<T: TryFrom<u64> + std::str::FromStr>(text: &str) -> Result<T, String> {
    let bytes = text.parse().ok().or_else(|| parse_size(text)?.try_into().ok());
    bytes.ok_or_else(|| "a size is expected, as in 4096, 64KiB or 2GB".to_owned())
}

/// Parses a duration like Go's `time.ParseDuration`: `1h30m`, `1.5s`, `100ms`, `0`. Returns `None` if the text is
/// invalid or negative.
pub fn parse_duration(text: &str) -> Option<Duration> {
    let nanos = go_duration::parse_nanos(text)?;
    // Go's durations are 63 bits of nanoseconds.
    (nanos <= i64::MAX as f64).then(|| Duration::from_nanos(nanos.round() as u64))
}

/// Formats a duration like Go: `8h0m0s`, `1.5s`, `100ms`.
pub fn duration_text(duration: Duration) -> String {
    let (secs, nanos) = (duration.as_secs(), f64::from(duration.subsec_nanos()));
    let below_a_minute = (secs % 60) as f64 + nanos / 1e9;
    match secs {
        0 if nanos == 0.0 => "0s".into(),
        0 if nanos < 1e3 => format!("{nanos}ns"),
        0 if nanos < 1e6 => format!("{}µs", nanos / 1e3),
        0 => format!("{}ms", nanos / 1e6),
        1..60 => format!("{below_a_minute}s"),
        60..3600 => format!("{}m{below_a_minute}s", secs / 60),
        _ => format!("{}h{}m{below_a_minute}s", secs / 3600, secs / 60 % 60),
    }
}

/// Looks for copy-and-paste mistakes in a value: typographic or invisible characters, quotes or spaces around the
/// value, or a trailing comment. Such a mistake would silently change a name or a path. Returns an explanation for the
/// operator, or `None` if the value looks right.
pub fn stray(text: &str) -> Option<String> {
    if let Some((character, name)) = text.chars().find_map(|character| Some((character, lookalike(character)?))) {
        return Some(format!("{name} (U+{:04X}) is part of the value: type it anew", u32::from(character)));
    }
    let is_quoted = |quote| text.len() > 1 && text.starts_with(quote) && text.ends_with(quote);
    if is_quoted('"') || is_quoted('\'') {
        return Some(
            "the quotes are part of the value: leave them out, docker --env-file and lists of arguments keep them"
                .into(),
        );
    }
    if text.contains(" #") || text.contains("\t#") {
        return Some("the comment behind it is part of the value: put it on a line of its own".into());
    }
    (text.trim() != text).then(|| "the space around it is part of the value: leave it out".into())
}

/// If `character` is invisible, or easily mistaken for an ASCII space, quote or hyphen, returns a description such as
/// "a typographic dash".
pub fn lookalike(character: char) -> Option<&'static str> {
    Some(match character {
        '\u{a0}' | '\u{202f}' => "a no-break space",
        '\u{2000}'..='\u{200a}' | '\u{3000}' => "a wide or narrow space",
        '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}' => "an invisible character",
        '\u{2018}'..='\u{201f}' => "a typographic quote",
        '\u{2010}'..='\u{2015}' | '\u{2212}' => "a typographic dash",
        _ => return None,
    })
}

/// The scheme of a [`Url`].
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Scheme {
    Http,
    Https,
    Unix,
    /// TLS over a Unix socket.
    Unixs,
}

impl Scheme {
    /// Whether connections use TLS.
    pub fn is_secure(self) -> bool {
        matches!(self, Self::Https | Self::Unixs)
    }

    /// Whether the address is a Unix socket.
    pub fn is_unix(self) -> bool {
        matches!(self, Self::Unix | Self::Unixs)
    }

    fn text(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Https => "https",
            Self::Unix => "unix",
            Self::Unixs => "unixs",
        }
    }
}

/// An address to listen on or to advertise.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Url {
    pub scheme: Scheme,
    /// `host:port`, or the name of a Unix socket.
    pub address: String,
}

impl Url {
    /// The host without brackets, and the port; `None` for a Unix socket.
    pub fn host_and_port(&self) -> Option<(&str, u16)> {
        if self.scheme.is_unix() {
            return None;
        }
        let (host, port) = self.address.rsplit_once(':')?;
        let host = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
        Some((host, port.parse().ok()?))
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}", self.scheme.text(), self.address)
    }
}

/// Parses a comma-separated list of at least one URL. As in etcd, the result is sorted, because member ids are derived
/// from the URLs in this order.
pub fn parse_urls(text: &str) -> Result<Vec<Url>, String> {
    let mut urls = text.split(',').map(|url| parse_url(url.trim())).collect::<Result<Vec<_>, _>>()?;
    urls.sort_by_key(Url::to_string);
    Ok(urls)
}

/// The initial members of a new cluster, as in `--initial-cluster`: each name with its peer URLs. Names and URLs are
/// sorted.
pub type Founders = Vec<(String, Vec<Url>)>;

/// Parses `name=url,name=url`. A name repeats if its member has several URLs. As in etcd, an extra comma is ignored.
pub fn parse_founders(text: &str) -> Result<Founders, String> {
    let mut members = BTreeMap::<String, Vec<Url>>::new();
    for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        let (member, url) = part.split_once('=').unwrap_or(("", part));
        if member.is_empty() {
            return Err(format!("{part:?} is not of the form name=url"));
        }
        members.entry(member.to_owned()).or_default().push(parse_url(url)?);
    }
    for urls in members.values_mut() {
        urls.sort_by_key(Url::to_string);
    }
    Ok(members.into_iter().collect())
}

/// Parses the value of `--cors`, a comma-separated list of URLs. `*` gives an empty list, which allows all origins.
pub fn parse_origins(text: &str) -> Result<Vec<String>, String> {
    match text {
        "" | "*" => Ok(Vec::new()),
        _ => Ok(parse_urls(text)?.iter().map(Url::to_string).collect()),
    }
}

/// Parses one URL by the rules of etcd's `types.NewURLs`: `scheme://host:port` without a path, or a Unix socket as
/// `unix://name` or `unix:/path`. The scheme is case-insensitive.
pub fn parse_url(text: &str) -> Result<Url, String> {
    let (scheme, rest) = text.split_once(':').unwrap_or_default();
    let scheme = match scheme.to_ascii_lowercase().as_str() {
        "http" => Scheme::Http,
        "https" => Scheme::Https,
        "unix" => Scheme::Unix,
        "unixs" => Scheme::Unixs,
        _ => return Err(format!("URL scheme must be http, https, unix, or unixs: {text}")),
    };
    let rest = match rest.strip_prefix("//") {
        Some(rest) => rest,
        None if scheme.is_unix() && rest.starts_with('/') => rest,
        None => return Err(format!("URL address does not have the form \"host:port\": {text}")),
    };
    if scheme.is_unix() {
        if rest.is_empty() {
            return Err(format!("URL names no socket: {text}"));
        }
        return Ok(Url { scheme, address: rest.to_owned() });
    }
    let (address, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    if !path.is_empty() {
        return Err(format!("URL must not contain a path: {text}"));
    }
    let url = Url { scheme, address: address.to_owned() };
    let host_is_plain = |host: &str| !host.contains(':') || address.starts_with('[');
    match url.host_and_port() {
        Some((host, _)) if host_is_plain(host) => Ok(url),
        _ => Err(format!("URL address does not have the form \"host:port\": {text}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_binary_and_decimal_units() {
        let good = [
            ("7B", 7),
            ("2KiB", 2048),
            ("2 kb", 2000),
            ("8Gi", 8 << 30),
            ("1.5MiB", 3 << 19),
            ("0.25TB", 250_000_000_000),
        ];
        for (text, bytes) in good {
            assert_eq!(parse_size(text), Some(bytes), "{text}");
        }
        for bad in ["", "8", "8G", "GiB", "-1GiB", "1,5GiB", "1.2.3GB", "1.GB", "8iB", "8GiB ", "8XB", "99999999TiB"] {
            assert_eq!(parse_size(bad), None, "{bad:?}");
        }
        assert_eq!(["12", "1KiB", "4GiB"].map(|text| size::<u32>(text).ok()), [Some(12), Some(1024), None]);
    }

    #[test]
    fn durations_are_written_as_in_go() {
        for (text, expected) in [
            ("0", Some(0)),
            ("0s", Some(0)),
            ("5s", Some(5_000_000_000)),
            ("1m30s", Some(90_000_000_000)),
            ("100ms", Some(100_000_000)),
            ("1h", Some(3_600_000_000_000)),
            ("1.5s", Some(1_500_000_000)),
            ("2us", Some(2_000)),
            ("2µs", Some(2_000)),
            ("7ns", Some(7)),
            ("5", None),
            ("", None),
            ("s", None),
            ("1x", None),
            ("1 s", None),
            ("1.2.3s", None),
            ("1000000h1000000h1000000h", None),
        ] {
            assert_eq!(parse_duration(text), expected.map(Duration::from_nanos), "{text}");
        }
    }

    #[test]
    fn durations_are_shown_as_by_go() {
        for text in ["0s", "7ns", "1.5µs", "100ms", "1.5s", "1m0s", "5m30.25s", "8h0m0s", "8760h0m1s"] {
            assert_eq!(duration_text(parse_duration(text).expect(text)), text);
        }
    }

    #[test]
    fn stray_characters_are_named() {
        for (text, words) in [
            ("\"m1\"", "the quotes"),
            ("'m1'", "the quotes"),
            ("m1 ", "the space"),
            ("100 # ms", "the comment"),
            ("/srv/data\t# the fast disk", "the comment"),
            ("m1\u{a0}", "a no-break space (U+00A0)"),
            ("\u{201c}m1\u{201d}", "a typographic quote (U+201C)"),
        ] {
            let told = stray(text).expect(text);
            assert!(told.starts_with(words), "{text}: {told}");
        }
        for text in ["", "m1", "m#1", "\"", "/srv/etcd data", "{\"maxsize\": 1}", "a=http://h:1,b=http://h:2", "städte"]
        {
            assert_eq!(stray(text), None, "{text}");
        }
    }

    #[test]
    fn numbers_are_written_as_in_go() {
        use NumberError::{Range, Syntax};
        for (text, expected) in [
            ("0", Ok(0)),
            ("42", Ok(42)),
            ("0x1F", Ok(31)),
            ("0b101", Ok(5)),
            ("0o17", Ok(15)),
            ("017", Ok(15)),
            ("1_000", Ok(1000)),
            ("0x_1", Ok(1)),
            ("18446744073709551615", Ok(u64::MAX)),
            ("18446744073709551616", Err(Range)),
            ("", Err(Syntax)),
            ("-1", Err(Syntax)),
            ("1__0", Err(Syntax)),
            ("_1", Err(Syntax)),
            ("1_", Err(Syntax)),
            ("08", Err(Syntax)),
            ("0x", Err(Syntax)),
            ("1.5", Err(Syntax)),
            ("ten", Err(Syntax)),
        ] {
            assert_eq!(parse_unsigned(text), expected, "{text}");
        }
        assert_eq!(parse_signed("-9223372036854775808"), Ok(i64::MIN));
        assert_eq!(parse_signed("9223372036854775808"), Err(Range));
        assert_eq!(parse_signed("+0x10"), Ok(16));
        assert_eq!(parse_signed("--1"), Err(Syntax));
    }

    #[test]
    fn urls_are_taken_apart() {
        let url = parse_url("http://127.0.0.1:2379").expect("plain");
        assert_eq!(url.host_and_port(), Some(("127.0.0.1", 2379)));
        assert_eq!(url.to_string(), "http://127.0.0.1:2379");
        assert_eq!(parse_url("https://[::1]:1").expect("v6").host_and_port(), Some(("::1", 1)));
        assert_eq!(parse_url("http://:2379").expect("any").host_and_port(), Some(("", 2379)));
        assert_eq!(parse_url("HTTPS://H:1").expect("any case").to_string(), "https://H:1");
        let unix = parse_url("unix://localhost:m0").expect("unix");
        assert!(unix.scheme.is_unix() && unix.host_and_port().is_none());
        assert_eq!(parse_url("unix:/run/m0").expect("a path"), parse_url("UNIX:///run/m0").expect("the same"));
        assert_eq!(parse_urls("http://b:1,http://a:1").expect("two")[0].address, "a:1", "sorted");
    }

    #[test]
    fn bad_urls_are_refused_with_etcds_errors() {
        for (text, words) in [
            ("localhost:2379", "URL scheme must be"),
            ("ftp://localhost:2379", "URL scheme must be"),
            ("http://localhost", "does not have the form"),
            ("http://localhost:70000", "does not have the form"),
            ("http://::1:2379", "does not have the form"),
            ("http://localhost:2379/x", "must not contain a path"),
            ("unix://", "names no socket"),
            ("unix:m0", "does not have the form"),
            ("http:127.0.0.1:2379", "does not have the form"),
            ("", "URL scheme must be"),
        ] {
            let error = parse_urls(text).expect_err(text);
            assert!(error.contains(words), "{text}: {error}");
        }
    }
}
