//! Reads a file of variables by the rules of systemd's `EnvironmentFile=`, as systemd.exec(5) describes them.
//!
//! The file only looks like a shell script. Nothing is expanded, `export` spoils a line, and a `#` behind a value is a
//! part of the value. A line may also end with a carriage return.

use std::iter::Peekable;
use std::str::Chars;

const BLANKS: [char; 2] = [' ', '\t'];
const LINE_ENDS: [char; 2] = ['\n', '\r'];

/// What a file gives to a service.
#[derive(Default)]
pub struct EnvFile {
    /// In the order of the file. Of two with the same name, the later one counts.
    pub variables: Vec<(String, String)>,
    /// Lines that probably do not do what their author meant. No warning quotes a value, which may be a password.
    pub warnings: Vec<String>,
}

/// Reads a file. Fails where systemd would not start the service.
pub fn parse(bytes: &[u8]) -> Result<EnvFile, String> {
    if bytes.contains(&0) {
        return Err("it has a zero byte; save it as UTF-8".into());
    }
    // A comment may have any bytes. The zero marks what is not UTF-8.
    let chunks = bytes.utf8_chunks();
    let text: String =
        chunks.flat_map(|chunk| [chunk.valid(), if chunk.invalid().is_empty() { "" } else { "\0" }]).collect();
    let (mut file, mut reader) = (EnvFile::default(), Reader { rest: text.chars().peekable(), line: 1 });
    loop {
        while reader.next_if(|letter| BLANKS.contains(&letter) || LINE_ENDS.contains(&letter)).is_some() {}
        let line = reader.line;
        let mut warn = |text: &str| file.warnings.push(format!("line {line}: {text}"));
        let Some(first) = reader.next_if(|_| true) else { return Ok(file) };
        if matches!(first, '#' | ';') {
            if reader.skip_comment() {
                warn("this comment ends with a backslash, so systemd before version 254 also ignores the next line");
            }
            continue;
        }
        let mut name = String::from(first);
        name.extend(std::iter::from_fn(|| reader.next_if(|letter| letter != '=' && !LINE_ENDS.contains(&letter))));
        if reader.next_if(|letter| letter == '=').is_none() {
            warn("systemd ignores it, because it has no =");
            continue;
        }
        let (name, value) = (name.trim_end_matches(BLANKS), reader.value(&mut warn));
        if name.contains(is_not_text) || value.contains(is_not_text) {
            return Err(format!("line {line} is not valid UTF-8"));
        }
        let is_name = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_') && !first.is_ascii_digit();
        match name.split(BLANKS).next() {
            _ if is_name => file.variables.push((name.to_owned(), value)),
            Some("export") => warn("systemd ignores it; remove the word export"),
            _ if first == '\u{feff}' => warn("systemd ignores it; save the file without a byte order mark"),
            _ => warn("systemd ignores it, because a name has only letters, digits and _"),
        }
    }
}

/// Whether this is the mark for invalid bytes, or one of Unicode's noncharacters.
fn is_not_text(letter: char) -> bool {
    matches!(letter, '\0' | '\u{fdd0}'..='\u{fdef}') || u32::from(letter) & 0xfffe == 0xfffe
}

struct Reader<'a> {
    rest: Peekable<Chars<'a>>,
    /// The number of the line that `rest` begins in.
    line: usize,
}

impl Reader<'_> {
    fn next_if(&mut self, is_wanted: impl Fn(char) -> bool) -> Option<char> {
        let letter = self.rest.next_if(|letter| is_wanted(*letter))?;
        self.line += usize::from(letter == '\n');
        Some(letter)
    }

    fn next_in_line(&mut self) -> Option<char> {
        self.next_if(|letter| !LINE_ENDS.contains(&letter))
    }

    /// Skips a comment as systemd 252 of Debian 12 does. Returns whether a backslash has continued it.
    fn skip_comment(&mut self) -> bool {
        let first_line = self.line;
        while let Some(letter) = self.next_in_line() {
            if letter == '\\' {
                self.next_if(|_| true);
            }
        }
        self.line > first_line
    }

    /// Reads a value: any number of quoted parts, and then the rest of the line, in which quotes are ordinary.
    fn value(&mut self, warn: &mut dyn FnMut(&str)) -> String {
        let mut value = String::new();
        loop {
            while self.next_if(|letter| BLANKS.contains(&letter)).is_some() {}
            let Some(quote) = self.next_if(|letter| matches!(letter, '"' | '\'')) else { break };
            if !self.quoted(quote, &mut value) {
                warn("the quote is not closed, so the rest of the file is a part of the value");
            }
        }
        // Blanks at the end are dropped, unless they are quoted or stand before a backslash.
        let (unquoted_start, mut kept) = (value.len(), value.len());
        while let Some(letter) = self.next_in_line() {
            match letter {
                '\\' => value.extend(self.next_if(|_| true).filter(|escaped| !LINE_ENDS.contains(escaped))),
                _ => value.push(letter),
            }
            if !BLANKS.contains(&letter) {
                kept = value.len();
            }
        }
        value.truncate(kept);
        let unquoted = &value[unquoted_start..];
        if unquoted.starts_with('#') || unquoted.contains(" #") || unquoted.contains("\t#") {
            warn("the # and what follows are a part of the value; give a comment a line of its own");
        }
        value
    }

    /// Adds the text up to the closing `quote` to `value`. Returns whether there is such a quote.
    fn quoted(&mut self, quote: char, value: &mut String) -> bool {
        while let Some(letter) = self.next_if(|letter| letter != quote) {
            if letter != '\\' || quote == '\'' {
                value.push(letter);
                continue;
            }
            match self.next_if(|_| true) {
                None | Some('\n') => {}
                Some(escaped @ ('"' | '\\' | '`' | '$')) => value.push(escaped),
                Some(other) => value.extend(['\\', other]),
            }
        }
        self.next_if(|_| true).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected values are those of systemd 252.
    #[test]
    fn values_are_those_of_systemd() {
        for (text, expected, warning) in [
            ("  A = b c \t\r\n; D=e\n#F=g\n\nH=", "A=b c|H=", ""),
            ("A=1h  # one hour", "A=1h  # one hour", "line 1: the #"),
            ("A='b' # c", "A=b# c", "line 1: the #"),
            ("\nexport A=b\nC=d", "C=d", "line 2: systemd ignores it; remove the word export"),
            ("A\n", "", "no ="),
            ("1A=b\n", "", "only letters"),
            ("\u{feff}A=b\n", "", "byte order mark"),
            ("A=$B `c` 'd'", "A=$B `c` 'd'", ""),
            ("A=b,\\\n  c\\\\\\d\\  \n", "A=b,  c\\d ", ""),
            ("A='b\\\n c ' \"d\"e\"f\"", "A=b\\\n c de\"f\"", ""),
            ("A=\"\\\"\\\\\\$\\`\\n\\\nb\"", "A=\"\\$`\\nb", ""),
            ("A=\"b\nC=d\n", "A=b\nC=d\n", "not closed"),
            ("# a\\\nB=c\nD=e", "D=e", "before version 254"),
        ] {
            let file = parse(text.as_bytes()).unwrap();
            let variables: Vec<_> = file.variables.iter().map(|(name, value)| format!("{name}={value}")).collect();
            assert_eq!(variables.join("|"), expected, "{text:?}");
            let warnings = file.warnings.concat();
            assert!(warnings.contains(warning) && warnings.is_empty() == warning.is_empty(), "{text:?}: {warnings}");
        }
    }

    #[test]
    fn only_comments_may_have_other_encodings() {
        assert!(parse(b"# \xfc\nA=b").is_ok());
        assert!(parse(b"A=\xfc").is_err() && parse(b"A\0=\0b\0").is_err());
    }
}
