//! Writes responses to stdout in the format of `--write-out`.
//!
//! A pipe or a file gets exactly the bytes that etcdctl writes. A terminal gets escaped text, and Kubernetes objects in
//! a readable form.

use std::fmt::Display;
use std::io::{self, IsTerminal, Write};

use clap::{Args, ValueEnum};
use daymark_api::etcdserverpb as pb;
use daymark_api::mvccpb::{Event, KeyValue};
use daymark_core::text;

use super::exit::Exit;
use super::formats::{Fields, Formats};
use super::values;

/// The value of `--write-out`.
#[derive(ValueEnum, Copy, Clone, PartialEq)]
pub enum Format {
    Simple,
    Json,
    Fields,
    Protobuf,
    // Only commands of `daymark etcdctl` have it.
    #[value(hide = true)]
    Table,
}

#[derive(Args)]
pub struct DecodeArgs {
    /// Print Kubernetes objects as YAML, also into a pipe. A terminal always gets them so.
    #[arg(long)]
    decode: bool,
    /// As --decode, and with the data of Kubernetes Secrets.
    #[arg(long)]
    show_secrets: bool,
}

/// Decides how responses are written.
#[derive(Copy, Clone)]
pub struct Printer {
    pub format: Format,
    pub is_hex: bool,
    is_terminal: bool,
    decodes: bool,
    shows_secrets: bool,
}

impl Printer {
    pub(super) fn new(format: Format, is_hex: bool) -> Self {
        let is_terminal = io::stdout().is_terminal();
        Self { format, is_hex, is_terminal, decodes: is_terminal, shows_secrets: false }
    }

    /// The printer for a command without flags for its output.
    pub fn simple() -> Self {
        Self::new(Format::Simple, false)
    }

    pub(super) fn decoding(self, flags: &DecodeArgs) -> anyhow::Result<Self> {
        let is_asked = flags.decode || flags.show_secrets;
        anyhow::ensure!(
            !is_asked || (self.format == Format::Simple && !self.is_hex),
            "--decode and --show-secrets are only for `--write-out=simple`, without --hex"
        );
        Ok(Self { decodes: self.decodes || is_asked, shows_secrets: flags.show_secrets, ..self })
    }

    /// Fails if the format is one of these. A command asks before it changes something.
    pub fn refuse(self, formats: &[Format]) -> anyhow::Result<()> {
        if formats.contains(&self.format) { Err(self.unsupported()) } else { Ok(()) }
    }

    /// The error of a command that does not have this format.
    pub fn unsupported(self) -> anyhow::Error {
        let format = self.format.to_possible_value().unwrap_or_else(|| "this".into());
        Exit::BadFeature.because(format!("{} not supported as output format", format.get_name()))
    }

    /// Prints a response. `simple` writes it in the format of that name.
    pub fn print(self, response: &impl Formats, simple: impl FnOnce(&mut Page)) -> anyhow::Result<()> {
        match self.format {
            Format::Simple => self.print_text(simple),
            Format::Json => self.print_json(response.json()),
            Format::Fields => self.print_fields(|fields| response.fields(fields)),
            Format::Protobuf => self.print_protobuf(response),
            Format::Table => Err(self.unsupported()),
        }
    }

    pub fn print_json(self, json: impl Display) -> anyhow::Result<()> {
        let line = format!("{json}\n");
        write(if self.is_terminal { text::json(&line) } else { line }.as_bytes())
    }

    pub fn print_fields(self, fill: impl FnOnce(&mut Fields)) -> anyhow::Result<()> {
        let mut fields = Fields { text: String::new(), is_hex: self.is_hex };
        fill(&mut fields);
        write(fields.text.as_bytes())
    }

    pub fn print_protobuf(self, response: &impl prost::Message) -> anyhow::Result<()> {
        let bytes = response.encode_to_vec();
        if self.is_terminal { write((text::name(bytes) + "\n").as_bytes()) } else { write(&bytes) }
    }

    /// Prints what is the same in all formats.
    pub fn print_text(self, fill: impl FnOnce(&mut Page)) -> anyhow::Result<()> {
        let mut page = Page { printer: self, bytes: Vec::new() };
        fill(&mut page);
        write(&page.bytes)
    }

    /// An event as `watch` prints it in the simple format.
    pub fn event_text(self, event: &Event) -> Vec<u8> {
        let mut page = Page { printer: self, bytes: Vec::new() };
        page.event(event);
        page.bytes
    }
}

pub(super) fn write(bytes: &[u8]) -> anyhow::Result<()> {
    let mut stdout = io::stdout().lock();
    Ok(stdout.write_all(bytes).and_then(|()| stdout.flush())?)
}

/// Output in the simple format. Whatever comes from the user or the cluster goes through `name`, `value` or `pairs`.
pub struct Page {
    printer: Printer,
    bytes: Vec<u8>,
}

impl Page {
    pub fn text(&mut self, text: &str) -> &mut Self {
        self.bytes.extend(text.as_bytes());
        self
    }

    pub fn line(&mut self, text: &str) {
        self.text(text).text("\n");
    }

    /// Adds a key, or the name of a user or a role.
    pub fn name(&mut self, name: impl AsRef<[u8]>) -> &mut Self {
        if self.printer.is_terminal {
            return self.text(&text::name(name));
        }
        self.bytes.extend(name.as_ref());
        self
    }

    fn hex(&mut self, bytes: &[u8]) -> &mut Self {
        self.text(&bytes.iter().map(|byte| format!("\\x{byte:02x}")).collect::<String>())
    }

    /// Adds the value of a pair, and ends the line.
    pub fn value(&mut self, pair: &KeyValue) {
        let Printer { is_hex, is_terminal, decodes, shows_secrets, .. } = self.printer;
        if is_hex {
            self.hex(&pair.value);
        } else if decodes && let Some(object) = values::kubernetes_text(&pair.value, shows_secrets) {
            self.text(&object);
        } else if is_terminal {
            self.text(&text::lines(&pair.value));
        } else {
            self.bytes.extend(&pair.value);
        }
        self.line("");
    }

    pub fn pairs<'a>(&mut self, pairs: impl IntoIterator<Item = &'a KeyValue>) {
        for pair in pairs {
            let key = if self.printer.is_hex { self.hex(&pair.key) } else { self.name(&pair.key) };
            key.text("\n").value(pair);
        }
    }

    pub fn event(&mut self, event: &Event) {
        self.line(event.r#type().as_str_name());
        self.pairs(event.prev_kv.iter().chain(&event.kv));
    }

    pub fn put(&mut self, response: &pb::PutResponse) {
        self.text("OK\n").pairs(&response.prev_kv);
    }

    pub fn delete(&mut self, response: &pb::DeleteRangeResponse) {
        self.text(&format!("{}\n", response.deleted)).pairs(&response.prev_kvs);
    }
}
