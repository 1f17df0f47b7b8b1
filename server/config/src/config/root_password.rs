//! The password with which an unused store enables authentication: `--root-password` or `--root-password-file`. Their
//! variables have the names that Bitnami's image of etcd uses. No message of this module contains the password.

use std::fmt;
use std::path::Path;

use daymark_core::values::lookalike;
use daymark_state::auth::password::PASSWORD_BYTES_MAX;

use super::flags::RawSettings;
use crate::saved::text;

/// The configured password, or the reason why it is unusable. Only an unused store needs it, so a member with data
/// still starts after the file has been removed.
#[derive(Clone)]
pub struct RootPassword(Result<String, String>);

impl RootPassword {
    /// `None` if neither setting is given. Fails if the password is unusable and `data_dir` has no member of Daymark
    /// yet.
    pub(super) fn from_given(
        given: &RawSettings,
        data_dir: &Path,
        warnings: &mut Vec<String>,
    ) -> Result<Option<Self>, String> {
        if !given.has("root-password") && !given.has("root-password-file") {
            return Ok(None);
        }
        let password = read(given);
        if let Err(why) = &password {
            // A take-over must not find out after it has locked etcd out.
            let member = data_dir.join("member");
            let is_empty = member.read_dir().map_or(!member.exists(), |mut files| files.next().is_none());
            if is_empty || member.join("snap/db").exists() {
                return Err(why.clone());
            }
            warnings.push(why.clone());
        }
        // The password is not trimmed, because clients may already log in with all of it.
        let is_invisible = |character: char| {
            character.is_whitespace() || lookalike(character).is_some_and(|name| name.contains("invisible"))
        };
        if password.as_ref().is_ok_and(|password| password.trim_matches(is_invisible) != password.as_str()) {
            warnings.push(
                "the root password (ETCD_ROOT_PASSWORD or ETCD_ROOT_PASSWORD_FILE) begins or ends with a space or an \
                 invisible character, which is part of the password; if that is a mistake, remove it, and if root \
                 already has this password, run `daymark user passwd root`"
                    .into(),
            );
        }
        Ok(Some(Self(password)))
    }

    /// The password, or what is wrong with it.
    pub fn expose(&self) -> Result<String, String> {
        self.0.clone()
    }
}

impl fmt::Debug for RootPassword {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("(hidden)")
    }
}

fn read(given: &RawSettings) -> Result<String, String> {
    let inline = given.text("root-password");
    let (source, password) = match given.text("root-password-file") {
        "" => ("ETCD_ROOT_PASSWORD (--root-password)", inline.to_owned()),
        path => {
            // The error leaves out the path, which may be the password in the wrong variable.
            let source = "ETCD_ROOT_PASSWORD_FILE (--root-password-file)";
            (source, read_file(path).map_err(|error| format!("{source}: cannot read the file: {error}"))?)
        }
    };
    let fault = if password.is_empty() {
        "the password is empty".to_owned()
    } else if password.len() > PASSWORD_BYTES_MAX {
        format!("the password exceeds {PASSWORD_BYTES_MAX} bytes")
    } else if password.contains(['\r', '\n', '\0']) || inline.contains(['\r', '\n']) {
        "the password contains a line break or a NUL byte; remove it".to_owned()
    } else if !inline.is_empty() && inline != password {
        "ETCD_ROOT_PASSWORD gives a different password; set only one of them".to_owned()
    } else if given.text("auth-token").is_empty() {
        "nobody could log in, because --auth-token is empty".to_owned()
    } else {
        return Ok(password);
    };
    Err(format!("{source}: {fault}"))
}

/// The file's text, without the blank lines around it. A password may consist of spaces, so a file that has nothing
/// else only loses its line breaks.
fn read_file(path: &str) -> std::io::Result<String> {
    let text = text::read_file(path.as_ref(), 1)?;
    let lines = Vec::from_iter(text.lines().filter(|line| !line.trim().is_empty()));
    Ok(if lines.is_empty() { text.trim_end_matches('\n').to_owned() } else { lines.join("\n") })
}
