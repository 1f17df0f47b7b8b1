//! `daymark top`: who and what loads the cluster. One member adds up the load of all. This file has the flags and asks
//! that member, `view` formats its response, and `screen` shows it live.

mod screen;
mod view;

use std::io::IsTerminal;
use std::os::unix::ffi::OsStringExt;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{bail, ensure};
use clap::{Args, ValueEnum, value_parser};
use daymark_api::daymark::v1::top_request::Order;
use daymark_api::daymark::v1::{TopRequest, TopResponse};
use daymark_client::{Client, ClientError, Refusal};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

use super::connection::{Connection, ConnectionArgs};
use super::output::Form;

#[derive(Args)]
pub struct TopArgs {
    /// Print once and exit. That is the default with JSON, and outside a terminal.
    #[arg(long)]
    once: bool,
    /// What makes a row busy.
    #[arg(long, value_enum, default_value = "share")]
    sort: Sort,
    /// How many seconds to look back, up to 60.
    #[arg(long, default_value = "5", value_parser = value_parser!(u32).range(1..=60))]
    seconds: u32,
    /// The most rows of each list, up to 100.
    #[arg(long, default_value = "10", value_parser = value_parser!(u32).range(1..=100))]
    limit: u32,
    /// Count only keys with this prefix, and show what is below it.
    #[arg(long)]
    prefix: Option<std::ffi::OsString>,
    /// Count only this client: IP:port, or an IP address.
    #[arg(long, value_name = "ADDRESS", value_parser = client_address)]
    client: Option<String>,
    /// Count only this user.
    #[arg(long, value_name = "NAME")]
    of_user: Option<String>,
    /// Make one client of all connections from an IP address.
    #[arg(long)]
    by_host: bool,
    /// Count only the member that answers. Name it as the only endpoint.
    #[arg(long)]
    local: bool,
    /// Seconds between two updates in a terminal.
    #[arg(long, default_value = "1", value_name = "SECONDS", value_parser = value_parser!(u64).range(1..=3600))]
    interval: u64,
    #[command(flatten)]
    connection: ConnectionArgs,
}

#[derive(ValueEnum, Copy, Clone)]
enum Sort {
    /// The largest of its three shares of the total.
    Share,
    Requests,
    Bytes,
    /// The times from request to response.
    Time,
}

/// Brings an address into the form that members report.
fn client_address(given: &str) -> Result<String, &'static str> {
    let with_port = given.parse::<std::net::SocketAddr>().map(|address| address.to_string());
    match with_port.or_else(|_| given.parse::<std::net::IpAddr>().map(|address| address.to_string())) {
        Err(_) if given == "local" => Ok(given.to_owned()),
        address => address.map_err(|_| "give IP:port, an IP address, or `local` for Unix sockets"),
    }
}

impl TopArgs {
    /// Runs `daymark top`. Members that do not answer are named, and are no failure.
    pub fn run(&self) -> anyhow::Result<ExitCode> {
        let form = self.connection.write_out;
        self.connection.run(async |connection| {
            let tenant = connection.tenant().unwrap_or_default().to_owned();
            if !tenant.is_empty() {
                ensure!(self.of_user.is_none(), "--of-user does not work in a tenant, whose users are not told apart");
                // This fails for a name that is no tenant's. A typing error would otherwise look like a quiet one.
                connection.members(false).await?;
            }
            let (mut source, request) = (Source { connection, client: None }, TopRequest { tenant, ..self.request() });
            let top = source.ask(&request).await?;
            if self.once || form == Form::Json || !std::io::stdout().is_terminal() {
                form.print(&view::text(&top, usize::MAX), &view::json(&top))?;
            } else {
                screen::run(source, request, top, Duration::from_secs(self.interval)).await?;
            }
            Ok(ExitCode::SUCCESS)
        })
    }

    fn request(&self) -> TopRequest {
        let order = match self.sort {
            Sort::Share => Order::Share,
            Sort::Requests => Order::Requests,
            Sort::Bytes => Order::Bytes,
            Sort::Time => Order::Time,
        };
        TopRequest {
            order: order.into(),
            seconds: self.seconds,
            limit: self.limit,
            prefix: self.prefix.clone().unwrap_or_default().into_vec().into(),
            client: self.client.clone().unwrap_or_default(),
            user: self.of_user.clone().unwrap_or_default(),
            by_host: self.by_host,
            local: self.local,
            tenant: String::new(),
        }
    }
}

/// Finds a member that serves `Top`, and stays with it while it answers.
struct Source<'a> {
    connection: &'a Connection,
    client: Option<Client>,
}

impl Source<'_> {
    async fn ask(&mut self, request: &TopRequest) -> anyhow::Result<TopResponse> {
        if let Some(client) = &self.client
            && let Ok(top) = self.connection.in_time(client.maintenance().top(request.clone())).await
        {
            return Ok(top);
        }
        self.client = None;
        let (client, top) = match self.ask_any(request).await {
            Err(error) if error.refusal() == Some(Refusal::Unimplemented) => bail!("etcd does not count its load"),
            found => found?,
        };
        self.client = Some(client);
        Ok(top)
    }

    /// Returns the first response. Without one, it prefers a member's refusal to the silence of another.
    async fn ask_any(&self, request: &TopRequest) -> Result<(Client, TopResponse), ClientError> {
        let ask = async |endpoint: &String| {
            let client = self.connection.outside(endpoint)?;
            let top = self.connection.in_time(client.maintenance().top(request.clone())).await?;
            Ok::<_, ClientError>((client, top))
        };
        let mut answers: FuturesUnordered<_> = self.connection.endpoints().iter().map(ask).collect();
        let mut errors = Vec::new();
        while let Some(answer) = answers.next().await {
            match answer {
                Ok(found) => return Ok(found),
                Err(error) => errors.push(error),
            }
        }
        let rank = |error: &ClientError| matches!(error, ClientError::Refused { .. });
        Err(errors.into_iter().max_by_key(rank).unwrap_or(ClientError::Config("there is no endpoint".into())))
    }
}
