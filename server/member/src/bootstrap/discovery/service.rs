//! Discovery through a discovery service (`--discovery-endpoints`), as in etcd. The service is any running cluster of
//! etcd or Daymark. At its first start, each member of the new cluster registers in the service and waits for the other
//! members. The service holds these keys, where `<token>` is the value of `--discovery-token`:
//!
//! ```text
//! /_etcd/registry/<token>/_config/size     the number of founders; the operator writes it
//! /_etcd/registry/<token>/members/<id>     name=url,name=url of one member; the member writes it
//! ```
//!
//! The first `size` members to register become the founders, the initial members of the new cluster. The create
//! revisions of the members' keys give the order of registration, so all members find the same founders.

use std::future::Future;
use std::time::Duration;

use daymark_api::mvccpb::KeyValue;
use daymark_client::watch::WatchOptions;
use daymark_client::{Client, ClientError, Config, KeyRange, Refusal};
use daymark_core::values::{Founders, parse_founders};
use daymark_raft::MemberInfo;

use crate::bootstrap::start_error::StartError;
use crate::config::discovery::DiscoveryOptions;

/// Pause before a request to the service is repeated. It doubles up to the maximum.
const RETRY_PAUSE_MIN: Duration = Duration::from_secs(2);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(30);
/// Time between log lines of a member that waits for others.
const REMINDER: Duration = Duration::from_secs(60);
/// Shortest time between pings, whatever `--discovery-keepalive-time` is. Go's gRPC has the same minimum, because
/// servers close connections that ping more often.
const KEEPALIVE_TIME_MIN: Duration = Duration::from_secs(10);

/// Registers this member, `me`, and waits without a timeout until all founders have registered. Returns the founders.
/// Fails if `size` other members have registered first, or if another founder has the same name as `me`.
pub async fn find_founders(options: &DiscoveryOptions, me: &MemberInfo) -> Result<Founders, StartError> {
    let keepalive_interval = options.client.keepalive_interval.max(KEEPALIVE_TIME_MIN);
    let client = Client::new(Config { keepalive_interval, ..options.client.clone() }).map_err(|error| {
        let remedy = "correct the --discovery flags; with TLS they need --discovery-cacert";
        StartError::new(format!("the discovery service cannot be asked: {error}"), remedy)
    })?;
    let prefix = format!("/_etcd/registry/{}", options.token);
    RegistryClient { client, endpoints: options.client.endpoints.join(","), prefix }.join(me).await
}

/// The client with which one member reads and writes the keys of its new cluster in the discovery service.
struct RegistryClient {
    client: Client,
    /// The endpoints of the service, for log lines and errors.
    endpoints: String,
    /// The prefix of the keys of this cluster.
    prefix: String,
}

impl RegistryClient {
    async fn join(&self, me: &MemberInfo) -> Result<Founders, StartError> {
        let own_key = format!("{}/members/{:x}", self.prefix, me.id);
        let urls: Vec<_> = me.peer_urls.iter().map(|url| format!("{}={url}", me.name)).collect();
        let urls = urls.join(",");
        let (registry, _) = self.registry().await?;
        registry.admit(&own_key, &me.name)?;
        // A member that registers again keeps its position, because the create revision does not change.
        let register = || async { self.client.kv().put(own_key.clone(), urls.clone()).await };
        self.retry("register this member", register).await?;
        tracing::info!(key = own_key, member = urls, "registered with the discovery service");
        loop {
            let (registry, revision) = self.registry().await?;
            // Others may have registered at the same time.
            registry.admit(&own_key, &me.name)?;
            let (size, found) = (registry.size, registry.members.len());
            if let Some(founders) = registry.founders()? {
                tracing::info!("cluster-size" = size, "found all needed peers from discovery service");
                return Ok(founders);
            }
            let endpoints = &self.endpoints;
            tracing::info!(
                endpoints,
                "cluster-size" = size,
                "found-peers" = found,
                registered = registry.members.iter().map(Registered::name).collect::<Vec<_>>().join(","),
                "waiting for peers from discovery service"
            );
            self.wait_for_others(revision).await?;
        }
    }

    /// The current registrations, and their revision.
    async fn registry(&self) -> Result<(Registry, i64), StartError> {
        let size_key = format!("{}/_config/size", self.prefix);
        let read = || async { self.client.kv().get(size_key.clone()).await };
        let answer = self.retry("read the size of the cluster", read).await?;
        let size = size(&answer.kvs, &size_key)?;
        let read = || async { self.client.kv().get(self.members()).await };
        let answer = self.retry("read the registered members", read).await?;
        let revision = answer.header.map_or(0, |header| header.revision);
        Ok((Registry::new(size, answer.kvs), revision))
    }

    fn members(&self) -> KeyRange {
        KeyRange::prefix(format!("{}/members/", self.prefix))
    }

    /// Waits until a registration changes after `revision`, or it is time for a reminder.
    async fn wait_for_others(&self, revision: i64) -> Result<(), StartError> {
        let watch = || async {
            let options = WatchOptions { start_revision: revision + 1, ..Default::default() };
            let change = async { self.client.watch().start(self.members(), options).await?.next().await };
            match tokio::time::timeout(REMINDER, change).await {
                // If the revision was compacted, something may have changed.
                Err(_) | Ok(Ok(_) | Err(ClientError::Compacted { .. })) => Ok(()),
                Ok(Err(error)) => Err(error),
            }
        };
        self.retry("watch the registered members", watch).await
    }

    /// Retries until the request succeeds, as in etcd: the service may start later than the members.
    async fn retry<T, F, Fut>(&self, what: &str, attempt: F) -> Result<T, StartError>
    where
        F: Fn() -> Fut,
        Fut: Future<Output = daymark_client::Result<T>>,
    {
        let mut pause = RETRY_PAUSE_MIN;
        loop {
            let error = match attempt().await {
                Ok(answer) => return Ok(answer),
                Err(error) => error,
            };
            let endpoints = &self.endpoints;
            if let Some(Refusal::AuthenticationFailed | Refusal::PermissionDenied | Refusal::InvalidToken) =
                error.refusal()
            {
                let cause = format!("the discovery service ({endpoints}) refuses to {what}: {error}");
                let remedy = "give --discovery-user and --discovery-password of a user who may read and write";
                return Err(StartError::new(cause, format!("{remedy} what begins with {}/", self.prefix)));
            }
            tracing::warn!(
                endpoints,
                what,
                error = error.to_string(),
                pause_secs = pause.as_secs(),
                "the discovery service did not serve a request; trying again"
            );
            tokio::time::sleep(pause).await;
            pause = (2 * pause).min(RETRY_PAUSE_MAX);
        }
    }
}

/// The size of the new cluster, from the response for `key`.
fn size(pairs: &[KeyValue], key: &str) -> Result<usize, StartError> {
    let word = daymark_core::text::shell_word(key);
    let remedy = format!("write there how many members the new cluster is to have, as with `daymark put {word} 3`");
    let Some(pair) = pairs.first() else {
        return Err(StartError::new(format!("discovery: size key not found: {key}"), remedy));
    };
    let text = String::from_utf8_lossy(&pair.value);
    match text.parse::<usize>() {
        Ok(size) if size > 0 => Ok(size),
        _ => Err(StartError::new(format!("discovery: size key is bad: {key} holds {text:?}"), remedy)),
    }
}

/// The registrations for one cluster.
#[derive(Debug)]
struct Registry {
    /// The number of founders, at least 1.
    size: usize,
    /// In the order of registration. Only the first `size` members are founders.
    members: Vec<Registered>,
}

#[derive(Debug)]
struct Registered {
    key: String,
    /// `name=url,name=url` with one name.
    urls: String,
}

impl Registered {
    fn name(&self) -> &str {
        self.urls.split_once('=').map_or("", |(name, _)| name)
    }
}

impl Registry {
    fn new(size: usize, mut pairs: Vec<KeyValue>) -> Self {
        pairs.sort_by_key(|pair| pair.create_revision);
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        let mut members = Vec::new();
        for pair in pairs {
            let member = Registered { key: text(&pair.key), urls: text(&pair.value) };
            match member.urls.contains('=') {
                true => members.push(member),
                // As in etcd, such a registration does not count.
                false => tracing::warn!(key = member.key, "ignored what is registered there: it is not name=url"),
            }
        }
        Self { size, members }
    }

    /// Refuses a member if the cluster is full or the name is taken. A member checks this before its registration, so
    /// a refused member leaves nothing behind. It checks again afterwards.
    fn admit(&self, own_key: &str, name: &str) -> Result<(), StartError> {
        let founders = &self.members[..self.size.min(self.members.len())];
        if founders.len() == self.size && !founders.iter().any(|member| member.key == own_key) {
            let founders: Vec<_> = founders.iter().map(|member| member.urls.as_str()).collect();
            return Err(StartError::new(
                format!("discovery: cluster is full: it has its {} members, {}", self.size, founders.join(",")),
                "for another cluster use a new --discovery-token; to join this one, add the member with `daymark member add` \
                 and start it with the flags that the answer shows",
            ));
        }
        match founders.iter().find(|member| member.key != own_key && member.name() == name) {
            None => Ok(()),
            Some(other) => Err(StartError::new(
                format!("discovery: {name:?} is registered already, by the member {}", other.urls),
                format!(
                    "give each member a --name of its own; if that was this member, with other peer URLs, delete {}",
                    other.key
                ),
            )),
        }
    }

    /// The founders, once all have registered.
    fn founders(&self) -> Result<Option<Founders>, StartError> {
        let Some(founders) = self.members.get(..self.size) else { return Ok(None) };
        let founders = founders.iter().map(|member| member.urls.as_str()).collect::<Vec<_>>().join(",");
        let fault = match parse_founders(&founders) {
            Ok(members) if members.len() == self.size => return Ok(Some(members)),
            // Two members with the same name have registered at the same time.
            Ok(_) => "members have the same name".to_owned(),
            Err(error) => format!("invalid peer URL: {error}"),
        };
        let remedy = "start all members with a new --discovery-token, each with its own --name and peer URLs";
        Err(StartError::new(format!("discovery: {fault}: {founders}"), remedy))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Registrations in the order of their keys: id, create revision, value.
    fn registry(size: usize, registered: &[(&str, i64, &'static str)]) -> Registry {
        let pair = |(id, create_revision, value): &(&str, i64, &'static str)| KeyValue {
            key: key(id).into(),
            value: (*value).into(),
            create_revision: *create_revision,
            ..Default::default()
        };
        Registry::new(size, registered.iter().map(pair).collect())
    }

    fn key(id: &str) -> String {
        format!("/_etcd/registry/t/members/{id}")
    }

    fn names(registry: &Registry) -> Option<Vec<String>> {
        let founders = registry.founders().expect("well formed")?;
        Some(founders.into_iter().map(|(name, _)| name).collect())
    }

    const THREE: [(&str, i64, &str); 3] =
        [("1", 9, "c=http://h:3"), ("2", 5, "a=http://h:1"), ("3", 7, "b=http://h:2")];

    #[test]
    fn the_first_ones_found_the_cluster() {
        assert_eq!(names(&registry(4, &THREE)), None, "one is missing");
        assert_eq!(names(&registry(3, &THREE)).expect("all are there"), ["a", "b", "c"]);
        assert_eq!(names(&registry(2, &THREE)).expect("all are there"), ["a", "b"], "c came last");
        assert_eq!(names(&registry(1, &[])), None);
    }

    #[test]
    fn a_member_may_have_several_urls() {
        let strange = [("1", 1, "nonsense"), ("2", 2, " b=http://h:4,b=http://h:2\n"), ("3", 3, "")];
        let founders = registry(1, &strange).founders().expect("well formed").expect("one");
        let urls: Vec<_> = founders[0].1.iter().map(ToString::to_string).collect();
        assert_eq!((&*founders[0].0, urls), ("b", vec!["http://h:2".to_owned(), "http://h:4".to_owned()]));
        assert_eq!(names(&registry(2, &strange)), None);
        for (wrong, words) in [("a=nowhere", "invalid peer URL"), ("b=http://h:1", "the same name")] {
            let error = registry(2, &[strange[1], ("3", 3, wrong)]).founders().expect_err(wrong);
            assert!(error.cause.contains(words) && error.remedy.contains("new --discovery-token"), "{error}");
        }
    }

    #[test]
    fn a_full_cluster_admits_its_founders_only() {
        let full = registry(2, &THREE);
        for (id, is_founder) in [("2", true), ("3", true), ("1", false), ("4", false)] {
            let name = THREE.iter().find(|member| member.0 == id).map_or("d", |member| &member.2[..1]);
            let admitted = full.admit(&key(id), name);
            assert_eq!(admitted.is_ok(), is_founder, "{id}: {admitted:?}");
        }
        let error = full.admit(&key("4"), "d").expect_err("full");
        assert!(error.cause.contains("cluster is full") && error.remedy.contains("member add"), "{error}");
        assert!(registry(4, &THREE).admit(&key("4"), "d").is_ok(), "there is room");
    }

    #[test]
    fn a_name_belongs_to_one_member() {
        let registry = registry(4, &THREE);
        assert!(registry.admit(&key("2"), "a").is_ok(), "it has registered before");
        let error = registry.admit(&key("4"), "a").expect_err("taken");
        assert!(error.cause.contains("a=http://h:1") && error.remedy.contains(&key("2")), "{error}");
    }

    #[test]
    fn the_size_is_a_number_above_zero() {
        let pair = |value: &'static str| [KeyValue { value: value.into(), ..Default::default() }];
        assert_eq!(size(&pair("3"), "k").expect("a size"), 3);
        for value in ["0", "-1", "three", "", "3\n"] {
            let error = size(&pair(value), "k").expect_err(value);
            assert!(error.cause.contains("size key is bad") && error.remedy.contains("put k 3"), "{value}: {error}");
        }
        assert!(size(&[], "k").expect_err("none").cause.contains("size key not found"));
    }
}
