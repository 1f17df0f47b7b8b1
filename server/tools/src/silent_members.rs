//! Keeps a command away from members that are frozen. The system accepts connections even for a frozen process, and a
//! new client has not yet learnt which members answer. Its first write or login would wait at such a member, and could
//! not be sent to another one afterwards.

use std::io;
use std::time::Duration;

use daymark_client::config::Config;
use daymark_client::dial::Dialer;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, timeout_at};

/// How much longer than the quickest member the others may take to answer.
const GRACE: Duration = Duration::from_millis(500);

/// The preface of HTTP/2 and empty settings. A server answers with its own settings.
const GREETING: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// Returns `config` without the endpoints that stay silent while another one answers. An endpoint that refuses the
/// connection stays: the client passes over it, and uses it when it is back.
pub async fn left_out(config: Config) -> Config {
    if config.endpoints.len() < 2 {
        return config;
    }
    let (begun, mut silent, mut has_answer) = (Instant::now(), config.endpoints.clone(), false);
    let mut deadline = begun + config.connect_timeout;
    let ask = async |endpoint: &String| (endpoint.clone(), greet(endpoint, &config).await);
    let mut greetings: FuturesUnordered<_> = config.endpoints.iter().map(ask).collect();
    while let Ok(Some((endpoint, outcome))) = timeout_at(deadline, greetings.next()).await {
        silent.retain(|other| *other != endpoint);
        if outcome.is_ok() && !std::mem::replace(&mut has_answer, true) {
            deadline = Instant::now() + begun.elapsed() + GRACE;
        }
    }
    let endpoints = config.endpoints.iter().filter(|endpoint| !has_answer || !silent.contains(endpoint));
    Config { endpoints: endpoints.cloned().collect(), ..config.clone() }
}

/// Succeeds when the member at `endpoint` has sent its first byte.
async fn greet(endpoint: &str, config: &Config) -> io::Result<()> {
    let mut stream = Dialer::new(endpoint, config.tls.as_ref()).map_err(io::Error::other)?.connect().await?;
    stream.write_all(GREETING).await?;
    stream.read_u8().await?;
    stream.shutdown().await
}
