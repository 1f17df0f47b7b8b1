//! The syntax of a duration in Go, such as `1h30m` or `1.5s`. Flags use it, and so does the option `ttl` of JSON web
//! tokens. The module `config` parses the flags, and `auth` parses that option. `auth` must not depend on `config`, so
//! the parser is a separate module.

/// Parses a duration like Go's `time.ParseDuration`, and returns its nanoseconds. Returns `None` if the text is invalid
/// or negative. The caller must check that the duration is not too long.
pub fn parse_nanos(text: &str) -> Option<f64> {
    let mut rest = text.strip_prefix('+').unwrap_or(text);
    if rest == "0" {
        return Some(0.0);
    }
    if rest.is_empty() {
        return None;
    }
    let mut nanos = 0.0;
    while !rest.is_empty() {
        let digits = rest.find(|c: char| !c.is_ascii_digit() && c != '.')?;
        let number: f64 = rest[..digits].parse().ok()?;
        rest = &rest[digits..];
        let length = rest.find(|c: char| c.is_ascii_digit() || c == '.').unwrap_or(rest.len());
        let unit = match &rest[..length] {
            "ns" => 1.0,
            "us" | "µs" | "μs" => 1e3,
            "ms" => 1e6,
            "s" => 1e9,
            "m" => 60e9,
            "h" => 3600e9,
            _ => return None,
        };
        nanos += number * unit;
        rest = &rest[length..];
    }
    Some(nanos)
}
