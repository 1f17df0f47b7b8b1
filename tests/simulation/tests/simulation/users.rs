//! Clients with rights. An administrator gives and takes roles, permissions and passwords, while users log in, read and
//! write through any member. Each answer is held against the [model](super::truth::rights). A visitor carries its
//! tokens into other tenants.
//!
//! As in etcd, only writes and linearizable reads are certain to see the newest rights, so users make no other calls.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use daymark_api::authpb::permission::Type;
use daymark_api::authpb::{Permission, UserAddOptions};
use daymark_api::etcdserverpb as pb;
use daymark_core::error::Error;
use daymark_core::request::{Reply, Request};
use daymark_state::auth::password::Passwords;
use daymark_state::auth::table::encode_hash;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use super::calls::{Answered, Caller, revision};
use super::clients::expect_range;
use super::cluster::Cluster;
use super::journal::{self, fail};
use super::lies::Lie;
use super::neighbours::{BEFORE, CHECKED};
use super::serving::{Credential, ROOT, Serving};
use super::setup::BCRYPT_COST;
use super::tally;
use super::truth::rights::{PASSWORDS, Version};

pub const USERS: [&str; 2] = ["user-0", "user-1"];
const ROLES: [&str; 2] = ["role-0", "role-1"];
const KEYS: [&str; 3] = ["guarded/a", "guarded/b", "guarded/c"];
/// Permissions are for one of two keys, or for a range that ends at the third.
const RANGES: [(&str, &str); 3] = [(KEYS[0], ""), (KEYS[2], ""), ("guarded/", KEYS[2])];
/// A user of each of the [`PLACES`], with the same password and rights.
const VISITOR: &str = "visitor";
const PLACES: [Option<&str>; 3] = [Some(CHECKED), Some(BEFORE), None];

/// Creates users and roles and enables authentication, in a healthy cluster.
pub async fn enable(cluster: &Cluster, serving: &Serving) {
    let hash = Passwords::with_threads(1).hash(PASSWORDS[1].into(), BCRYPT_COST).await;
    cluster.truth().rights.second_hash = encode_hash(&hash.unwrap_or_else(|error| fail(error)));
    // The store outside the tenants comes last: with its authentication, root's certificate also counts in tenants.
    for place in if cluster.setup.tenant.is_some() { &PLACES[..] } else { &[None] } {
        let options = Some(UserAddOptions { no_password: true });
        let root = pb::AuthUserAddRequest { name: ROOT.into(), options, ..Default::default() };
        let mut requests = vec![Request::UserAdd(root), grant_role(ROOT, ROOT)];
        let mut add = |user, role, range| {
            requests.extend([
                add_user(user),
                add_role(role),
                permit(role, range, Type::Readwrite),
                grant_role(user, role),
            ]);
        };
        if cluster.setup.tenant.is_some() {
            add(VISITOR, VISITOR, (VISITOR, ""));
        }
        if *place == cluster.setup.tenant {
            USERS.into_iter().zip(ROLES).for_each(|(user, role)| add(user, role, RANGES[2]));
        }
        if cluster.setup.lies(Lie::HiddenRole) {
            requests.extend(USERS.map(|user| grant_role(user, ROOT)));
        }
        if !(cluster.setup.lies(Lie::OpenNeighbour) && *place == Some(BEFORE)) {
            requests.push(Request::AuthEnable(pb::AuthEnableRequest {}));
        }
        for request in requests {
            let answer = serving.call_in(*place, request.clone()).await;
            if !matches!(answer, Some(Ok(_))) {
                fail(format_args!("a healthy cluster answers {request:?} with {answer:?}"));
            }
        }
    }
}

fn add_user(name: &str) -> Request {
    Request::UserAdd(pb::AuthUserAddRequest { name: name.into(), password: PASSWORDS[0].into(), ..Default::default() })
}

fn add_role(name: &str) -> Request {
    Request::RoleAdd(pb::AuthRoleAddRequest { name: name.into() })
}

fn grant_role(user: &str, role: &str) -> Request {
    Request::UserGrantRole(pb::AuthUserGrantRoleRequest { user: user.into(), role: role.into() })
}

fn permit(role: &str, (key, range_end): (&'static str, &'static str), given: Type) -> Request {
    let perm = Some(Permission { perm_type: given as i32, key: key.into(), range_end: range_end.into() });
    Request::RoleGrantPermission(pb::AuthRoleGrantPermissionRequest { name: role.into(), perm })
}

fn login(name: &str, password: &str) -> Request {
    Request::Authenticate(pb::AuthenticateRequest { name: name.into(), password: password.into() })
}

fn pick<T: Copy>(all: &[T], random: &mut StdRng) -> T {
    *all.choose(random).expect("there are some")
}

/// Changes rights until the faults have ended.
pub async fn administer(cluster: Rc<Cluster>, random: StdRng) {
    let mut caller = Caller::root(&cluster, "administrator".into(), random);
    while !cluster.is_healed() {
        caller.pause(20..1_500).await;
        let (request, first) = (next_change(&cluster, &mut caller.random), cluster.truth().rights.version());
        let answered = caller.ask(&cluster, request, &[]).await;
        journal::tell(format_args!("{}: {:?}", answered.what, answered.result.as_ref().map(Result::is_ok)));
        match &answered.result {
            Some(Ok(_)) if cluster.truth().rights.version() > first => tally::count("rights", "changes"),
            // An earlier change, which got no answer, may have come first.
            Some(Err(
                Error::UserExists
                | Error::UserNotFound
                | Error::RoleExists
                | Error::RoleNotFound
                | Error::RoleNotGranted
                | Error::PermissionNotGranted,
            )) if cluster.truth().rights.version() > first + 1 => {}
            Some(other) => answered.unexpected(other),
            None => {}
        }
    }
}

/// Gives something that is missing, or takes something that is there.
fn next_change(cluster: &Cluster, random: &mut StdRng) -> Request {
    let (name, role, range) = (pick(&USERS, random), pick(&ROLES, random), pick(&RANGES, random));
    let rights = &cluster.truth().rights;
    let Some(user) = rights.newest().users.get(name) else { return add_user(name) };
    let Some(permissions) = rights.newest().roles.get(role) else { return add_role(role) };
    let (key, range_end) = (Bytes::from(range.0), Bytes::from(range.1));
    match random.random_range(0..20) {
        0 => Request::UserDelete(pb::AuthUserDeleteRequest { name: name.into() }),
        1 => Request::RoleDelete(pb::AuthRoleDeleteRequest { role: role.into() }),
        2..5 => {
            let mut change = pb::AuthUserChangePasswordRequest { name: name.into(), ..Default::default() };
            match user.password == PASSWORDS[0] {
                true => change.hashed_password = rights.second_hash.clone(),
                false => change.password = PASSWORDS[0].into(),
            }
            Request::UserChangePassword(change)
        }
        5..9 if user.roles.contains(role) => {
            Request::UserRevokeRole(pb::AuthUserRevokeRoleRequest { name: name.into(), role: role.into() })
        }
        5..12 if !user.roles.contains(role) => grant_role(name, role),
        12..17 if permissions.contains_key(&(key.clone(), range_end.clone())) => {
            Request::RoleRevokePermission(pb::AuthRoleRevokePermissionRequest { role: role.into(), key, range_end })
        }
        _ => permit(role, range, pick(&[Type::Read, Type::Write, Type::Readwrite], random)),
    }
}

/// What is known about a token.
struct Login {
    begun: Duration,
    /// The newest version at that time.
    version: usize,
    /// The versions that may have set the password for which the token was issued.
    since: BTreeSet<usize>,
}

pub struct User {
    cluster: Rc<Cluster>,
    caller: Caller,
    sent: u64,
}

impl User {
    pub fn new(cluster: Rc<Cluster>, name: &str, random: StdRng) -> Self {
        Self { caller: Caller::root(&cluster, name.into(), random), cluster, sent: 0 }
    }

    /// Reads and writes until it is over.
    pub async fn run(mut self) {
        while !self.cluster.is_over() {
            self.caller.pause(10..500).await;
            let Some(login) = self.log_in().await else { continue };
            // A token that one member has refused is often shown to others, too.
            while !self.cluster.is_over() && (self.use_token(&login).await || self.caller.random.random_ratio(2, 3)) {
                self.caller.pause(1..300).await;
            }
        }
    }

    /// Mostly with the right password.
    async fn log_in(&mut self) -> Option<Login> {
        let (cluster, name) = (&self.cluster, self.caller.name.clone());
        let version = cluster.truth().rights.version();
        let right = cluster.truth().rights.newest().users.get(&name).map(|user| user.password);
        let random = &mut self.caller.random;
        let password = right.filter(|_| random.random_ratio(2, 3)).unwrap_or_else(|| pick(&PASSWORDS, random));
        let other = PASSWORDS[usize::from(password == PASSWORDS[0])];
        let sent = if cluster.setup.lies(Lie::OtherPassword) { other } else { password };
        self.caller.credential = Credential::None;
        let answered = self.caller.ask(cluster, login(&name, sent), &[]).await;
        let rights = &cluster.truth().rights;
        let since = |seen: &Version| seen.users.get(&name).filter(|user| user.password == password).map(|it| it.since);
        let seen: Vec<Option<usize>> = rights.since(version).iter().map(since).collect();
        match answered.result? {
            Ok(Reply::Authenticate(mut reply)) if seen.iter().any(Option::is_some) => {
                tally::count("rights", "logins accepted");
                if cluster.setup.lies(Lie::OtherToken) {
                    reply.token.replace_range(..1, "0");
                }
                self.caller.credential = Credential::Token(reply.token.into());
                return Some(Login { begun: answered.begun, version, since: seen.into_iter().flatten().collect() });
            }
            Err(Error::AuthenticationFailed) if seen.contains(&None) => tally::count("rights", "logins refused"),
            Err(Error::OldAuthRevision) if seen.len() > 1 => {}
            other => fail(format_args!("{} and got {other:?}, which contradicts the passwords", answered.what)),
        }
        None
    }

    /// Makes one call. Returns false if the token is refused.
    async fn use_token(&mut self, login: &Login) -> bool {
        self.sent += 1;
        let (cluster, random) = (self.cluster.clone(), &mut self.caller.random);
        let (key, value) =
            (Bytes::from(pick(&KEYS, random)), Bytes::from(format!("{}/{}", self.caller.name, self.sent)));
        let serializable = matches!(cluster.setup.lie, Some(Lie::StaleGrant | Lie::StaleRefusal));
        let (wanted, request, writes) = match cluster.setup.lies(Lie::HiddenRole) || (!serializable && random.random())
        {
            true => {
                let put = pb::PutRequest { key: key.clone(), value: value.clone(), ..Default::default() };
                (Type::Write, Request::Put(put), vec![(key.clone(), Some(value))])
            }
            false => {
                let range = pb::RangeRequest { key: key.clone(), serializable, ..Default::default() };
                (Type::Read, Request::Range(range), Vec::new())
            }
        };
        let (first, is_calm) = (cluster.truth().rights.version(), cluster.is_calm());
        let answered = self.caller.ask(&cluster, request, &writes).await;
        let Answered { what, before, result: Some(result), .. } = &answered else { return true };
        let (mut truth, name) = (cluster.truth(), &self.caller.name);
        let seen = truth.rights.since(first);
        let may_be_valid = |it: &Version| it.users.get(name).is_some_and(|user| login.since.contains(&user.since));
        let has_right = |it: &Version| it.permits(name, wanted, &key);
        let is_simple = cluster.setup.has_simple_tokens();
        let (is_explained, kind, why_not) = match result {
            _ if cluster.setup.lies(if result.is_ok() { Lie::StaleRefusal } else { Lie::StaleGrant }) => (true, "", ""),
            // That lie shows in other refusals, too, but its control has to meet one check.
            Err(Error::OldAuthRevision | Error::InvalidAuthToken) if cluster.setup.lies(Lie::StaleRefusal) => {
                (true, "", "")
            }
            Ok(_) => (
                seen.iter().any(|it| may_be_valid(it) && has_right(it)),
                "calls allowed",
                "succeeded without the right",
            ),
            Err(Error::PermissionDenied) => {
                (!seen.iter().all(has_right), "calls denied", "was refused although it had the right")
            }
            Err(Error::InvalidAuthToken) => {
                let may_be_revoked = login.since.len() > 1 || !seen.iter().all(may_be_valid);
                // Simple tokens are only in the memory of members.
                let may_be_forgotten = answered.loaded_at >= login.begun;
                let is_explained = is_simple && (may_be_revoked || may_be_forgotten);
                (is_explained, "tokens refused", "was refused although its token is valid")
            }
            Err(Error::OldAuthRevision) => {
                // A simple token gets the auth revision of the member, which may be behind.
                let is_explained = if is_simple { !is_calm } else { truth.rights.version() > login.version };
                (is_explained, "calls with an old auth revision", "was refused although no right has changed")
            }
            Err(error) => answered.unexpected(error),
        };
        if !is_explained {
            fail(format_args!("{what}, which {why_not}: {result:?}, in the versions from {first} on"));
        }
        tally::count("rights", kind);
        match result {
            Ok(_) if serializable => {}
            Ok(Reply::Put(put)) => truth.note_write(what, *before, revision(&put.header), &writes),
            Ok(Reply::Range(range)) => {
                truth.note_answer(what, *before, revision(&range.header));
                expect_range(what, range, truth.at(&key, revision(&range.header)).as_slice());
            }
            Ok(other) => answered.unexpected(other),
            Err(Error::OldAuthRevision) => return is_simple,
            Err(error) => return *error != Error::InvalidAuthToken,
        }
        true
    }
}

/// Logs in at one place after the other, and shows each token at all of them. Only the first may accept it.
pub async fn visit(cluster: Rc<Cluster>, random: StdRng) {
    let mut caller = Caller::root(&cluster, VISITOR.into(), random);
    while !cluster.is_over() {
        caller.pause(10..500).await;
        let home = if cluster.setup.lies(Lie::OpenNeighbour) { PLACES[0] } else { pick(&PLACES, &mut caller.random) };
        (caller.tenant, caller.credential) = (home, Credential::None);
        let answered = caller.ask(&cluster, login(VISITOR, PASSWORDS[0]), &[]).await;
        caller.credential = match &answered.result {
            Some(Ok(Reply::Authenticate(reply))) => Credential::Token(reply.token.clone().into()),
            Some(Err(Error::OldAuthRevision)) | None => continue,
            Some(other) => answered.unexpected(other),
        };
        for _ in 0..10 {
            if cluster.is_over() {
                return;
            }
            caller.pause(10..500).await;
            caller.tenant = pick(&PLACES, &mut caller.random);
            let request = Request::Range(pb::RangeRequest { key: VISITOR.into(), ..Default::default() });
            let (answered, place) = (caller.ask(&cluster, request, &[]).await, caller.tenant);
            match &answered.result {
                Some(Ok(_)) if place == home => tally::count("rights", "tokens accepted in their own tenant"),
                Some(Ok(_)) => fail(format_args!("{}: a token of {home:?} is accepted in {place:?}", answered.what)),
                Some(Err(Error::InvalidAuthToken | Error::NoSuchTenant)) if place != home => {
                    tally::count("rights", "tokens refused in another tenant");
                }
                Some(Err(Error::InvalidAuthToken | Error::OldAuthRevision)) if place == home => break,
                Some(other) => answered.unexpected(other),
                None => {}
            }
        }
    }
}
