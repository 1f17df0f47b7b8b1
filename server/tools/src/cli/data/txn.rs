//! `daymark txn`: reads a transaction in etcdctl's notation from standard input, and runs it.

use std::io::IsTerminal;
use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use clap::{Args, CommandFactory, Parser};
use daymark_api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use daymark_api::etcdserverpb::{self as pb, request_op::Request, response_op::Response};
use daymark_member::saved;

use super::arguments::{lease_id, with_plain_switches};
use super::go_strings::{unquote, words};
use super::keys::{DelArgs, GetArgs, PutArgs};
use super::session::Session;

/// How long the command waits for more input after the third part. A program may keep its end of the pipe open until it
/// has read the result.
const END_WAIT: Duration = Duration::from_secs(1);

pub const HELP: &str = r#"Run a transaction from standard input.

It has three parts, and an empty line ends each: the comparisons, the requests that run if all comparisons hold, and
the requests that run otherwise. A comparison names value, version, create, mod or lease, and one of = != < >. A
request is put, get or del with its arguments.

    value("jobs/1") = "waiting"

    put jobs/1 running

    get jobs/1
"#;

#[derive(Args)]
pub struct TxnArgs {
    /// Prompt for each part.
    #[arg(short, long)]
    interactive: bool,
}

#[derive(Parser)]
#[command(name = "txn", no_binary_name = true, args_override_self = true)]
enum RequestLine {
    Put(PutArgs),
    Get(GetArgs),
    Del(DelArgs),
}

impl TxnArgs {
    pub async fn run(&self, session: Session) -> anyhow::Result<()> {
        let input = Input::of_stdin();
        let compare = self.read_part(&session, &input, "compares:", comparison)?;
        let success = self.read_part(&session, &input, "success requests (get, put, del):", request)?;
        let failure = self.read_part(&session, &input, "failure requests (get, put, del):", request)?;
        input.check_end()?;
        let response: pb::TxnResponse = session.write("KV/Txn", pb::TxnRequest { compare, success, failure }).await?;
        session.printer.print(&response, |page| {
            page.line(if response.succeeded { "SUCCESS" } else { "FAILURE" });
            for response in response.responses.iter().flat_map(|operation| &operation.response) {
                page.line("");
                match response {
                    Response::ResponseRange(range) => page.pairs(&range.kvs),
                    Response::ResponsePut(put) => page.put(put),
                    Response::ResponseDeleteRange(delete) => page.delete(delete),
                    // The notation has no nested transactions.
                    Response::ResponseTxn(_) => {}
                }
            }
        })
    }

    /// Reads lines up to an empty one. Input that ends earlier may have been cut off, so it is refused.
    fn read_part<T>(
        &self,
        session: &Session,
        input: &Input,
        prompt: &str,
        parse: fn(&str) -> anyhow::Result<T>,
    ) -> anyhow::Result<Vec<T>> {
        if self.interactive {
            // A closed pipe would end the command with success, before the transaction has run.
            session.printer.print_text(|page| page.line(prompt)).map_err(|error| anyhow!("cannot prompt: {error}"))?;
        }
        let mut items = Vec::new();
        for line in &input.lines {
            match line.context("cannot read standard input")?.trim() {
                "" => return Ok(items),
                line => items.push(parse(line).with_context(|| format!("invalid line `{line}`"))?),
            }
        }
        bail!("the input ends too early, so nothing was done; end each of the three parts with an empty line")
    }
}

/// The lines of standard input, which may be a file as an editor has saved it.
struct Input {
    lines: mpsc::Receiver<anyhow::Result<String>>,
}

impl Input {
    fn of_stdin() -> Self {
        let (sender, lines) = mpsc::channel();
        std::thread::spawn(move || {
            for line in saved::text::lines(std::io::stdin().lock()) {
                let has_failed = line.is_err();
                if sender.send(line.map_err(Into::into)).is_err() || has_failed {
                    break;
                }
            }
        });
        Self { lines }
    }

    /// Refuses a fourth part. It shows that there is an empty line too many, by which the requests for success would run
    /// on failure.
    fn check_end(&self) -> anyhow::Result<()> {
        while !std::io::stdin().is_terminal()
            && let Ok(line) = self.lines.recv_timeout(END_WAIT)
        {
            let line = line.context("cannot read standard input")?;
            ensure!(
                line.trim().is_empty(),
                "`{}` follows the third part, so nothing was done; exactly one empty line ends each part",
                line.trim()
            );
        }
        Ok(())
    }
}

/// Reads a line such as `mod("key") > "0"`.
fn comparison(line: &str) -> anyhow::Result<pb::Compare> {
    let parts = || {
        let (field, rest) = line.split_once('(')?;
        let (key, rest) = unquote(rest.trim_start())?;
        let rest = rest.strip_prefix(')')?;
        let (operator, operand) = rest.split_at(rest.find(['"', '`'])?);
        let (operand, _) = unquote(operand).filter(|(_, rest)| rest.is_empty())?;
        Some((field, key, operator.trim(), operand))
    };
    let (field, key, operator, operand) = parts().context(r#"a comparison has the form mod("key") > "0""#)?;
    let text = String::from_utf8_lossy(&operand).into_owned();
    let number = || text.parse().with_context(|| format!("{field} is compared with a number"));
    let (target, operand) = match field {
        "ver" | "version" => (CompareTarget::Version, TargetUnion::Version(number()?)),
        "c" | "create" => (CompareTarget::Create, TargetUnion::CreateRevision(number()?)),
        "m" | "mod" => (CompareTarget::Mod, TargetUnion::ModRevision(number()?)),
        "val" | "value" => (CompareTarget::Value, TargetUnion::Value(operand.into())),
        "lease" => (CompareTarget::Lease, TargetUnion::Lease(lease_id(&text).map_err(anyhow::Error::msg)?)),
        _ => bail!("a comparison begins with value, version, create, mod or lease"),
    };
    let result = match operator {
        "=" => CompareResult::Equal,
        "!=" => CompareResult::NotEqual,
        "<" => CompareResult::Less,
        ">" => CompareResult::Greater,
        _ => bail!("the operators are =, !=, < and >"),
    };
    let (result, target) = (result.into(), target.into());
    Ok(pb::Compare { result, target, key: key.into(), target_union: Some(operand), ..Default::default() })
}

fn request(line: &str) -> anyhow::Result<pb::RequestOp> {
    let arguments = with_plain_switches(&RequestLine::command(), words(line)?);
    let request = match RequestLine::try_parse_from(arguments)? {
        RequestLine::Put(put) => Request::RequestPut(put.request(|| bail!("the value is missing"))?),
        RequestLine::Get(get) => Request::RequestRange(get.request()?),
        RequestLine::Del(delete) => Request::RequestDeleteRange(delete.request()),
    };
    Ok(pb::RequestOp { request: Some(request) })
}
