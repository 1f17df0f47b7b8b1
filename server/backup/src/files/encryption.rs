//! Encrypts the files of `daymark backup` in the format of [age](https://age-encryption.org/v1), so that the program
//! `age` can read them, too. [`Recipients`] are the public keys that a run writes with, and [`Identities`] the private
//! keys that a restore reads with.
//!
//! A run has no private key, but has to learn where the last run has stopped. So the header of each file has one more
//! stanza, the [`Label`], which is not encrypted. Other programs skip a stanza that they do not know.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs;
use std::io::{self, BufRead, Write};
use std::path::Path;

use age::stream::StreamReader;
use age::{DecryptError, Decryptor, EncryptError, Encryptor, Identity, IdentityFile, Recipient};
use age_core::format::{FileKey, Stanza};
use base64::prelude::{BASE64_STANDARD_NO_PAD, Engine};
use daymark_admin::snapshot::PieceWriter;
use daymark_admin::{Context, Error, ErrorKind, Result, fail, require};
use daymark_member::saved;
use sha2::{Digest, Sha256};

use crate::error::{OfKind, OrFail};

/// How each encrypted file begins. No snapshot and no gzip file begins so.
pub const MAGIC: &[u8] = b"age-encryption.org/";
/// The type of the stanza that holds a [`Label`].
const LABEL_TAG: &str = "daymark-backup";
/// A label names each public key by this many of its first characters, which hold at least 80 bits of it.
const KEY_NAME_CHARS: usize = 24;

/// The most public keys. Each adds up to 1.6 kB to a header.
const RECIPIENTS_MAX: usize = 64;
/// No header is larger.
pub const HEADER_BYTES_MAX: u64 = 128 << 10;
/// No file of keys is larger. This is the limit of age.
const KEY_FILE_MIB_MAX: u64 = 16;
/// age adds a tag of 16 bytes to each 64 KiB.
const BYTES_PER_TAG_BYTE: u64 = 4096;
/// The payload begins with a nonce, and each chunk of it ends with a tag.
const NONCE_BYTES: u64 = 16;
const TAG_BYTES: u64 = 16;
const CHUNK_BYTES: u64 = 64 << 10;

/// What a reader without the private key learns from the beginning and the size of an encrypted file.
pub struct Envelope {
    /// See [`Label::note`]. Empty if the header is damaged.
    pub note: Vec<u8>,
    /// The size of the file after decryption.
    pub content_bytes: u64,
}

impl Envelope {
    /// Returns `None` if the file with this `beginning` and `stored_bytes` is not encrypted.
    pub fn read(beginning: &[u8], stored_bytes: u64) -> Option<Self> {
        if !is_encrypted(beginning) {
            return None;
        }
        let mut header_bytes = 0;
        for line in beginning.split_inclusive(|byte| *byte == b'\n') {
            header_bytes += line.len() as u64;
            if line.starts_with(b"--- ") {
                break;
            }
        }
        let chunks_bytes = stored_bytes.saturating_sub(header_bytes + NONCE_BYTES);
        let content_bytes = chunks_bytes.saturating_sub(chunks_bytes.div_ceil(CHUNK_BYTES + TAG_BYTES) * TAG_BYTES);
        Some(Self { note: Label::read(beginning).map(|label| label.note).unwrap_or_default(), content_bytes })
    }
}

/// Whether a file with this beginning is encrypted.
pub fn is_encrypted(beginning: &[u8]) -> bool {
    beginning.starts_with(MAGIC)
}

/// What anybody can read of an encrypted file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Label {
    /// The names of the public keys that the file is encrypted to, sorted.
    pub keys: Vec<String>,
    /// What the writer has left for the next run.
    pub note: Vec<u8>,
}

impl Label {
    /// Reads the label of the file that has this `beginning`. Returns `None` if it is damaged, or if another program
    /// has encrypted the file.
    pub fn read(beginning: &[u8]) -> Option<Self> {
        let finder = LabelFinder::default();
        // This always fails, because the finder has no key.
        let _ = Decryptor::new_buffered(beginning).ok()?.decrypt([&finder as &dyn Identity].into_iter());
        finder.0.take()
    }

    /// The MAC of the header covers the label, but only the holder of a private key can check it.
    fn checksum(&self) -> String {
        let hash = Sha256::new().chain_update(self.keys.join(" ")).chain_update(&self.note).finalize();
        BASE64_STANDARD_NO_PAD.encode(&hash[..12])
    }

    fn to_stanza(&self) -> Stanza {
        let args = [self.checksum()].into_iter().chain(self.keys.iter().cloned()).collect();
        Stanza { tag: LABEL_TAG.to_owned(), args, body: self.note.clone() }
    }

    fn from_stanza(stanza: &Stanza) -> Option<Self> {
        let (checksum, keys) = stanza.args.split_first().filter(|_| stanza.tag == LABEL_TAG)?;
        Some(Self { keys: keys.to_vec(), note: stanza.body.clone() }).filter(|label| label.checksum() == *checksum)
    }
}

/// The library shows the stanzas of a header only to an identity. This one keeps the label, and opens nothing.
#[derive(Default)]
struct LabelFinder(RefCell<Option<Label>>);

impl Identity for LabelFinder {
    fn unwrap_stanza(&self, stanza: &Stanza) -> Option<Result<FileKey, DecryptError>> {
        if let Some(label) = Label::from_stanza(stanza) {
            self.0.replace(Some(label));
        }
        None
    }
}

/// A recipient that adds a label to its own stanzas.
struct Labelled<'a>(&'a dyn Recipient, Label);

impl Recipient for Labelled<'_> {
    #[allow(clippy::disallowed_types, reason = "the library's trait names this type")]
    fn wrap_file_key(&self, key: &FileKey) -> Result<(Vec<Stanza>, std::collections::HashSet<String>), EncryptError> {
        let (mut stanzas, kinds) = self.0.wrap_file_key(key)?;
        stanzas.push(self.1.to_stanza());
        Ok((stanzas, kinds))
    }
}

fn key_name(key: &str) -> String {
    key.chars().take(KEY_NAME_CHARS).collect::<String>().to_ascii_lowercase()
}

/// The public keys that files are encrypted to, by their names. There is at least one.
pub struct Recipients(BTreeMap<String, Box<dyn Recipient + Send + Sync>>);

impl Recipients {
    /// Each of `given` is a public key of age, or the path of a file with such keys.
    pub fn parse(given: &[String]) -> Result<Self> {
        let mut recipients = Self(BTreeMap::new());
        for text in given {
            if text.starts_with("age1") && !fs::exists(text).unwrap_or(false) || is_private(text) {
                recipients.add(text).context("--encrypt-to")?;
                continue;
            }
            let file = read_key_file(Path::new(text));
            let file =
                file.with_context(|| format!("--encrypt-to: {text:?} is neither a key, age1..., nor a file of keys"))?;
            let lines = (1..).zip(file.lines().map(trim));
            let keys: Vec<_> = lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#')).collect();
            require!(
                !keys.is_empty(),
                InvalidArgument,
                "--encrypt-to: {text} has no public key; age-keygen -y prints one"
            );
            for (number, key) in keys {
                recipients.add(key).with_context(|| format!("--encrypt-to: line {number} of {text}"))?;
            }
        }
        require!(
            recipients.0.len() <= RECIPIENTS_MAX,
            InvalidArgument,
            "--encrypt-to takes at most {RECIPIENTS_MAX} keys"
        );
        recipients.encryptor(&[])?;
        Ok(recipients)
    }

    /// Like [`Recipients::parse`], for a list with commas.
    pub fn parse_list(list: &str) -> Result<Self> {
        Self::parse(&Vec::from_iter(list.split(',').map(|key| trim(key).to_owned())))
    }

    /// No message shows `key`, which may be a secret that was given by mistake.
    #[allow(deprecated, reason = "age-keygen makes classic keys by default")]
    fn add(&mut self, key: &str) -> Result<()> {
        require!(
            !is_private(key),
            InvalidArgument,
            "this is a private key; give its public key, which age-keygen -y prints"
        );
        let recipient: Box<dyn Recipient + Send + Sync> = match (key.parse(), key.parse()) {
            (Ok::<age::x25519::Recipient, _>(classic), _) => Box::new(classic),
            (_, Ok::<age::pq::Recipient, _>(post_quantum)) => Box::new(post_quantum),
            _ => fail!(
                InvalidArgument,
                "this is no public key as age-keygen prints it; keys of SSH and of plugins are not supported"
            ),
        };
        self.0.insert(key_name(key), recipient);
        Ok(())
    }

    /// Whether a file with this `label` is encrypted to exactly these keys.
    pub(crate) fn are_those_of(&self, label: &Label) -> bool {
        self.0.keys().eq(&label.keys)
    }

    fn encryptor(&self, note: &[u8]) -> Result<Encryptor> {
        let mut recipients = self.0.values().map(|recipient| recipient.as_ref() as &dyn Recipient);
        let label = Label { keys: self.0.keys().cloned().collect(), note: note.to_vec() };
        let first = Labelled(recipients.next().or_fail(ErrorKind::InvalidArgument, "there is no public key")?, label);
        let all: Vec<&dyn Recipient> =
            [&first as &dyn Recipient].into_iter().chain(recipients.map(|r| r as _)).collect();
        Encryptor::with_recipients(all.into_iter()).map_err(|error| match error {
            EncryptError::IncompatibleRecipients { .. } => Error::new(
                ErrorKind::InvalidArgument,
                "--encrypt-to: a classic key would undo a post-quantum key, age1pq1...; give only one kind",
            ),
            error => Error::new(ErrorKind::Internal, format!("could not encrypt: {error}")),
        })
    }

    /// Encrypts what `fill` produces, and passes the result to `write`. `note` goes into the label.
    pub(crate) fn encrypt(
        &self,
        note: &[u8],
        fill: impl FnOnce(&mut PieceWriter) -> Result<()>,
        write: &mut PieceWriter,
    ) -> Result<()> {
        // `write` needs the size of the file with its first piece, so the header waits here until that is known.
        let ready = RefCell::new(Vec::new());
        let mut stream = self.encryptor(note)?.wrap_output(Appender(&ready))?;
        fill(&mut |piece, remaining| {
            stream.write_all(piece)?;
            write(&ready.take(), remaining + remaining / BYTES_PER_TAG_BYTE)
        })?;
        stream.finish()?;
        Ok(write(&ready.take(), 0)?)
    }
}

fn read_key_file(path: &Path) -> Result<String> {
    match saved::text::read_file(path, KEY_FILE_MIB_MAX) {
        Err(error) if error.kind() == io::ErrorKind::InvalidData => Err(error).of_kind(ErrorKind::InvalidArgument),
        read => Ok(read?),
    }
}

/// Removes blanks, and the byte order mark of a file that was appended to another one.
fn trim(line: &str) -> &str {
    line.trim_matches(|character: char| character.is_whitespace() || character == '\u{feff}')
}

fn is_private(key: &str) -> bool {
    key.to_ascii_uppercase().contains("AGE-SECRET-KEY-")
}

struct Appender<'a>(&'a RefCell<Vec<u8>>);

impl Write for Appender<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.borrow_mut().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Why a file cannot be read.
pub enum Unreadable {
    /// The file is damaged. Another file may serve instead.
    Damaged(Error),
    /// The private key is wrong or missing.
    NoKey(Error),
    /// The file could not be fetched, so nothing is known about it.
    Failed(Error),
}

impl Unreadable {
    /// Classifies an error of the reader that [`Identities::decrypt`] returns.
    pub fn from_io(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::InvalidData => Self::damaged("its content fails the check of the encryption"),
            io::ErrorKind::UnexpectedEof => Self::damaged("it is cut short"),
            _ => Self::Failed(error.into()),
        }
    }

    /// The file is damaged, as `how` says.
    pub fn damaged(how: &str) -> Self {
        let remedy = "put back a good copy, or restore a revision that does not need this file";
        Self::Damaged(Error::new(ErrorKind::Corrupt, format!("it is damaged: {how}; {remedy}")))
    }

    /// Adds `context` to the message.
    pub fn context(self, context: String) -> Self {
        match self {
            Self::Damaged(error) => Self::Damaged(error.context(context)),
            Self::NoKey(error) => Self::NoKey(error.context(context)),
            Self::Failed(error) => Self::Failed(error.context(context)),
        }
    }

    /// The message.
    pub fn into_error(self) -> Error {
        let (Self::Damaged(error) | Self::NoKey(error) | Self::Failed(error)) = self;
        error
    }
}

/// The private keys that files are decrypted with. There may be none.
#[derive(Default)]
pub struct Identities {
    keys: Vec<Box<dyn Identity + Send + Sync>>,
    /// The names of their public keys.
    names: Vec<String>,
}

impl Identities {
    /// Adds the keys in a file of `age-keygen`.
    pub fn add_file(&mut self, path: &Path) -> Result<()> {
        require!(
            !is_private(&path.to_string_lossy()),
            InvalidArgument,
            "--identity takes the name of a file, not the key itself"
        );
        read_key_file(path).and_then(|text| self.add(&text)).with_context(|| format!("--identity {}", path.display()))
    }

    /// Adds the keys in `text`, which has one on each line.
    pub fn add(&mut self, text: &str) -> Result<()> {
        const EXPECTED: &str = "a private key of age-keygen is expected, AGE-SECRET-KEY-..., without a passphrase";
        let text = Vec::from_iter(text.lines().map(trim)).join("\n");
        let file = IdentityFile::from_buffer(text.as_bytes())
            .map_err(|error| Error::new(ErrorKind::InvalidArgument, format!("{error}; {EXPECTED}")))?;
        let mut public = Vec::new();
        file.write_recipients_file(&mut public)
            .map_err(|_| Error::new(ErrorKind::InvalidArgument, format!("it has no key; {EXPECTED}")))?;
        self.names.extend(str::from_utf8(&public).of_kind(ErrorKind::Internal)?.lines().map(key_name));
        self.keys.extend(file.into_identities().of_kind(ErrorKind::InvalidArgument)?);
        Ok(())
    }

    /// Opens an encrypted file. The reader checks each 64 KiB before it returns them, and the end of the file.
    pub(crate) fn decrypt<R: BufRead>(&self, file: R) -> Result<StreamReader<R>, Unreadable> {
        let finder = LabelFinder::default();
        let keys = self.keys.iter().map(|key| key.as_ref() as &dyn Identity);
        let keys: Vec<&dyn Identity> = [&finder as &dyn Identity].into_iter().chain(keys.map(|key| key as _)).collect();
        let opened = Decryptor::new_buffered(file).and_then(|file| file.decrypt(keys.into_iter()));
        let wanted = finder.0.take().map(|label| label.keys).unwrap_or_default();
        opened.map_err(|error| match error {
            DecryptError::Io(error) => Unreadable::from_io(error),
            // If the label names one of our keys, then the stanza of that key is damaged.
            DecryptError::NoMatchingKeys if !wanted.iter().any(|name| self.names.contains(name)) => {
                let to = if wanted.is_empty() { String::new() } else { format!(" to {}...", wanted.join("..., ")) };
                Unreadable::NoKey(match &self.names[..] {
                    [] => Error::new(
                        ErrorKind::MissingKey,
                        format!("it is encrypted{to}; give the file of the private key with --identity"),
                    ),
                    names => Error::new(
                        ErrorKind::MissingKey,
                        format!(
                            "it is encrypted{to}, and the given private keys belong to {}...; give the right one with \
                         --identity",
                            names.join("..., ")
                        ),
                    ),
                })
            }
            _ => Unreadable::damaged("its header is invalid"),
        })
    }
}
