//! The same log gives the same state and the same replies, no matter how its entries are grouped into write batches,
//! and also after a crash that has lost unflushed data.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use daymark_api::authpb::{Permission, permission};
use daymark_api::etcdserverpb as pb;
use daymark_core::command::{AssignToken, Identity as Caller};
use daymark_raft::{Applied, AppliedProgress, Apply, Committed, EntryBody, MemberInfo};
use daymark_state::apply::Applier;
use daymark_state::apply::state::lease;
use daymark_state::apply::state::members::MEMBERSHIP;
use daymark_state::auth::token;
use daymark_state::published::Published;
use daymark_state::published::mailbox::{BatchOutcome, CommandResult, Mailbox, ReplyTo};
use daymark_storage::backend::{Family, MemBackend, Span, WriteBatch};
use daymark_storage::disk::RealDisk;
use daymark_storage::mvcc::{Caches, Indexer, KeyRange, Keyspace};
use daymark_storage::sim_disk::SimDisk;
use daymark_storage::snapshot::{SnapshotPosition, SnapshotStore};
use daymark_storage::wal::{EntryKind, Identity, LogEntry, StepOutcome, Wal, WalOptions};
use daymark_storage::{LogId, StorageError};
use daymark_test_support::cases;
use proptest::prelude::*;

use crate::commands::{Generated, command, command_of_somebody, with_users};

/// Apply without its thread.
struct Machine {
    backend: Arc<MemBackend>,
    mailbox: Arc<Mailbox>,
    published: Arc<Published>,
    applier: Applier,
}

type Rows = BTreeMap<(u8, Vec<u8>), Vec<u8>>;

impl Machine {
    fn open(backend: Arc<MemBackend>) -> Self {
        let mailbox = Mailbox::new(1 << 20);
        let (keyspace, writer) =
            Keyspace::open_with(backend.clone(), Caches::new(16 << 20, true)).expect("the keyspace opens");
        let published = Published::new(keyspace, 1, 1, vec![mailbox.clone()]);
        let applier = Applier::open(writer, published.clone(), AppliedProgress::default()).expect("the state opens");
        Self { backend, mailbox, published, applier }
    }

    /// Applies `commands` as the entry `index`.
    fn entry(&self, index: u64, commands: &[Generated]) -> Committed {
        let mut bytes = Vec::new();
        commands.iter().for_each(|command| command.append(&mut bytes));
        let waiter = Box::new(ReplyTo { mailbox: self.mailbox.clone(), batch: index, clock: None });
        let body = EntryBody::Commands { bytes: bytes.into(), waiter: Some(waiter) };
        Committed { id: LogId { term: 1, index }, body }
    }

    /// Applies `entries` as a member does: at once, as far as that goes.
    fn submit(&mut self, entries: impl IntoIterator<Item = Committed>) -> bool {
        let mut entries = VecDeque::from_iter(entries);
        let is_done = self.applier.step_at_once(&mut entries).expect("applied");
        if !is_done {
            self.applier.step(entries).expect("applied");
        }
        is_done
    }

    fn answers(&self) -> Vec<CommandResult> {
        let mut answers = Vec::new();
        while let Some(replies) = self.mailbox.pop_replies() {
            let BatchOutcome::Applied(results) = replies.outcome else { panic!("nothing fails") };
            answers.extend(results.into_iter().map(|answer| answer.result));
        }
        answers
    }

    /// All rows except the applied id, which depends on the grouping.
    fn rows(&self) -> Rows {
        let mut rows = Rows::new();
        for family in Family::ALL {
            let span = Span { start: b"", end: None };
            let visit = &mut |key: &[u8], value: &[u8]| {
                rows.insert((family as u8, key.to_vec()), value.to_vec());
                ControlFlow::Continue(())
            };
            let backend = self.published.keyspace.backend();
            daymark_storage::backend::for_each(&*backend, family, span, visit).expect("maps can be read");
        }
        rows.remove(&(Family::Meta as u8, daymark_storage::mvcc::layout::POSITION_KEY.to_vec()));
        rows
    }

    /// Checks that the leases of all keys match the attachments in the lease table.
    fn check_attachments(&self) {
        let keyspace = &self.published.keyspace;
        let read = keyspace.read(0).expect("the current revision");
        let mut by_key = BTreeSet::new();
        let all = daymark_storage::mvcc::KeyRange::all();
        read.for_each(&all, &mut |key, kv| {
            if kv.lease != 0 {
                by_key.insert((kv.lease, Bytes::copy_from_slice(key)));
            }
            ControlFlow::Continue(())
        })
        .expect("it can be read");
        let mut by_lease = BTreeSet::new();
        let mut ids = Vec::new();
        lease::scan_records(keyspace, &mut |fact| ids.push(fact.id)).expect("records");
        for id in ids {
            let (keys, _) = lease::attached_keys_from(keyspace, id, &[], usize::MAX).expect("rows");
            by_lease.extend(keys.into_iter().map(|key| (id, key)));
        }
        assert_eq!(by_key, by_lease);
        let rows =
            self.rows().into_keys().filter(|(family, key)| *family == Family::Lease as u8 && key[0] == 1).count();
        assert_eq!(rows, by_lease.len(), "attachments of leases that do not exist");
    }
}

/// Each step stands for megabytes, and a member that lags gets hundreds of them at once.
#[test]
fn a_step_that_converts_values_ends_its_write_batch() {
    let (mut machine, mut bytes) = (Machine::open(MemBackend::new()), Vec::new());
    let step = daymark_core::command::FormatStep { version: 3, large_keys: vec!["k".into()] };
    daymark_core::command::append(&mut bytes, daymark_core::command::Kind::Format, None, &step);
    let body = EntryBody::Commands { bytes: bytes.into(), waiter: None };
    let entries = [Committed { id: LogId { term: 1, index: 1 }, body }, machine.entry(3, &[])];
    machine.applier.step(entries).expect_err("the second entry does not follow the first");
    assert_eq!(machine.published.applied_index(), 1);
}

/// A member that lags gets both entries at once.
#[test]
fn an_alarm_is_told_although_the_next_entry_disarms_it() {
    use pb::alarm_request::AlarmAction::{Activate, Deactivate};
    let mut machine = Machine::open(MemBackend::new());
    machine.published.diagnosis.note_serving();
    let entries = [(1, Activate), (2, Deactivate)].map(|(index, action)| {
        let alarm = pb::AlarmRequest { action: action.into(), member_id: 1, alarm: pb::AlarmType::Nospace.into() };
        machine.entry(index, &[Generated::Alarm(alarm)])
    });
    machine.submit(entries);
    let told = machine.published.happenings.to_json();
    assert_eq!(
        [&told[0]["text"], &told[1]["text"]],
        ["The alarm NOSPACE was raised.", "The alarm NOSPACE was disarmed."]
    );
}

/// A quorum of other members can commit an entry before it is durable on this member.
#[test]
fn a_start_learns_that_the_state_is_ahead_of_the_log() {
    let options = WalOptions { segment_bytes: 1 << 20, ..WalOptions::new("/log", Identity::default()) };
    let (log, _never_works, _) = Wal::open(Arc::new(SimDisk::new(1)), options).expect("a log");
    let mut machine = Machine::open(MemBackend::new());
    machine.applier.step([machine.entry(1, &[])]).expect("applied");
    assert_eq!(machine.applier.applied().log_end, None);
    machine.applier.follow_log(log);
    machine.applier.step([machine.entry(2, &[])]).expect("applied");
    let restarted = Machine::open(machine.backend.clone());
    for applied in [machine.applier.applied(), restarted.applier.applied()] {
        assert_eq!((applied.id.map(|id| id.index), applied.log_end), (Some(2), Some(0)));
    }
}

/// Clients with guarded updates do this, and the lookup is the slowest part of their transactions.
#[test]
fn a_compared_and_written_key_is_looked_up_once() {
    let mut machine = Machine::open(MemBackend::new());
    let put = |key: &'static str| pb::PutRequest { key: key.into(), ..Default::default() };
    machine.applier.step([machine.entry(1, &["k", "l"].map(|key| Generated::Put(put(key))))]).expect("applied");
    let if_there = |key: &'static str, then: &[pb::request_op::Request]| {
        let result = pb::compare::CompareResult::Greater as i32;
        let compare = vec![pb::Compare { key: key.into(), result, ..Default::default() }];
        let success = then.iter().map(|request| pb::RequestOp { request: Some(request.clone()) }).collect();
        Generated::Txn(pb::TxnRequest { compare, success, ..Default::default() })
    };
    let delete = pb::DeleteRangeRequest { key: "l".into(), ..Default::default() };
    let put = |key| pb::request_op::Request::RequestPut(put(key));
    let commands = [
        // Keys that are only compared must not evict the written one.
        if_there("none", &["a", "b", "c", "d", "e", "f", "g", "h", "i", "j"].map(put)),
        if_there("k", &[put("k")]),
        if_there("l", &[pb::request_op::Request::RequestDeleteRange(delete)]),
    ];
    let before = machine.backend.looked_up();
    machine.applier.step([machine.entry(2, &commands)]).expect("applied");
    assert_eq!(machine.backend.looked_up() - before, 3);
    assert_eq!(machine.published.keyspace.current_revision(), 5, "both were written");
}

/// Otherwise each start would bring back expired tokens. Later logins count with the clock of this member.
#[test]
fn a_replayed_login_keeps_its_age() {
    let options = WalOptions { segment_bytes: 1 << 20, ..WalOptions::new("/log", Identity::default()) };
    let (log, mut worker, _) = Wal::open(Arc::new(SimDisk::new(1)), options).expect("a log");
    let blank = |index| LogEntry { id: LogId { term: 1, index }, kind: EntryKind::Blank, payload: Bytes::new() };
    log.append((0..=4).map(blank).collect(), Box::new(|_| {})).expect("taken");
    while let StepOutcome::Worked(_) = worker.step().expect("written") {}
    let mut machine = Machine::open(MemBackend::new());
    machine.applier.follow_log(log);
    let (now, ttl) = (token::unix_ms(SystemTime::now()), token::SIMPLE_TTL_DEFAULT.as_millis() as u64);
    machine.applier.step([machine.entry(1, &with_users())]).expect("applied");
    for (index, unix_ms, counts) in
        [(2, now - ttl, false), (3, now - ttl / 2, true), (4, 0, true), (5, now - ttl, true)]
    {
        let login = AssignToken { user: "bob".into(), letters: "letters".into(), unix_ms };
        machine.applier.step([machine.entry(index, &[Generated::Token(login)])]).expect("applied");
        let known = machine.published.tokens.identify(format!("letters.{index}").as_bytes(), 1, index);
        assert_eq!(known.is_ok(), counts, "entry {index}");
    }
}

#[test]
fn an_entry_that_does_not_follow_the_last_one_stops_the_member() {
    let mut machine = Machine::open(MemBackend::new());
    machine.applier.step([7, 8].map(|index| machine.entry(index, &[]))).expect("any index may be the first");
    let revision = machine.published.keyspace.current_revision();
    for index in [10, 8, 7] {
        let error = machine.applier.step([machine.entry(index, &[])]).expect_err("it does not follow");
        let named = [8, index].map(|index| LogId { term: 1, index }.to_string());
        assert!(matches!(error, StorageError::Invariant { .. }), "{error:?}");
        assert!(named.iter().all(|id| error.to_string().contains(id)), "{error}");
    }
    assert_eq!((machine.published.applied_index(), machine.published.keyspace.current_revision()), (8, revision));
}

/// The error is logged, and readers of the log may have no permission for the keys.
#[test]
fn a_damaged_lease_stops_the_member_without_showing_values() {
    let mut machine = Machine::open(MemBackend::new());
    let grant = |id| Generated::Grant(pb::LeaseGrantRequest { id, ttl: 60 });
    let put = pb::PutRequest { key: "k".into(), value: "secret".into(), lease: 7, ..Default::default() };
    machine.applier.step([machine.entry(1, &[grant(7), grant(8), Generated::Put(put)])]).expect("applied");
    let mut damage = WriteBatch::default();
    damage.put(Family::Lease, &[&[1_u8][..], &8_u64.to_be_bytes(), b"k"].concat(), b"");
    machine.published.keyspace.backend().write(&mut damage).expect("maps can be written");
    let revoke = Generated::Revoke(pb::LeaseRevokeRequest { id: 8 });
    let error = machine.applier.step([machine.entry(2, &[revoke])]).expect_err("two leases have the key").to_string();
    assert!(error.contains("attached to lease 8") && error.ends_with("says Some(7)"), "{error}");
}

fn text(answers: &[CommandResult]) -> Vec<String> {
    answers.iter().map(|answer| format!("{answer:?}")).collect()
}

/// Compares one entry and write batch for each command with many commands in an entry and many entries in a write
/// batch. Only the first variant has watchers. Only the second applies entries at once, and its disk is slow at times.
fn check_grouping(commands: &[Generated], cuts: Vec<(usize, bool)>) -> Result<(), TestCaseError> {
    let mut one_by_one = Machine::open(MemBackend::new());
    one_by_one.mailbox.set_wants_events(true);
    for (index, command) in commands.iter().enumerate() {
        let entry = one_by_one.entry(index as u64 + 1, std::slice::from_ref(command));
        one_by_one.applier.step([entry]).expect("applied");
    }
    let mut grouped = Machine::open(MemBackend::new());
    let (mut rest, mut index, mut entries) = (commands, 0, Vec::new());
    for (count, ends_step) in cuts {
        let (group, behind) = rest.split_at(count.min(rest.len()));
        (rest, index) = (behind, index + 1);
        entries.push(grouped.entry(index, group));
        if ends_step || rest.is_empty() {
            grouped.backend.set_slow(count == 2);
            grouped.submit(entries.drain(..));
        }
    }
    prop_assert!(rest.is_empty() && entries.is_empty());
    prop_assert_eq!(text(&one_by_one.answers()), text(&grouped.answers()));
    prop_assert_eq!(one_by_one.rows(), grouped.rows());
    let (a, b) = (&one_by_one.published, &grouped.published);
    prop_assert_eq!(a.keyspace.current_revision(), b.keyspace.current_revision());
    prop_assert_eq!(a.keyspace.compact_revision(), b.keyspace.compact_revision());
    prop_assert_eq!(users(a), users(b));
    grouped.check_attachments();
    Ok(())
}

/// The published revisions of users and roles.
fn users(published: &Published) -> String {
    let table = published.auth.load();
    assert_eq!(published.is_auth_enabled(), table.is_enabled());
    let users: Vec<_> = table.user_names().iter().map(|name| format!("{:?}", table.user(name.as_bytes()))).collect();
    let roles: Vec<_> = table.role_names().iter().map(|name| format!("{:?}", table.role(name.as_bytes()))).collect();
    format!("{} {} {users:?} {roles:?}", table.is_enabled(), table.revision())
}

fn check_replay(commands: &[Generated], flushed: usize) -> Result<(), TestCaseError> {
    let mut machine = Machine::open(MemBackend::new());
    let flushed = flushed.min(commands.len());
    for (index, command) in commands.iter().enumerate() {
        if index == flushed {
            machine.published.keyspace.flush().expect("flushed");
        }
        let entry = machine.entry(index as u64 + 1, std::slice::from_ref(command));
        machine.applier.step([entry]).expect("applied");
    }
    let before = machine.rows();
    let answers = machine.answers();

    let mut again = Machine::open(machine.backend.crash());
    let durable = again.applier.applied().id.map_or(0, |id| id.index) as usize;
    if flushed < commands.len() {
        prop_assert_eq!(durable, flushed);
    }
    for (index, command) in commands.iter().enumerate().skip(durable) {
        let entry = again.entry(index as u64 + 1, std::slice::from_ref(command));
        again.applier.step([entry]).expect("applied");
    }
    prop_assert_eq!(again.rows(), before);
    prop_assert_eq!(text(&again.answers()), text(&answers[durable..]));
    prop_assert_eq!(&**again.published.alarms.load(), &**machine.published.alarms.load());
    prop_assert_eq!(again.published.keyspace.current_revision(), machine.published.keyspace.current_revision());
    prop_assert_eq!(users(&again.published), users(&machine.published));
    again.check_attachments();
    // The stored rows alone give the same table.
    again.published.keyspace.flush().expect("flushed");
    let stored = Machine::open(again.backend.crash());
    prop_assert_eq!(users(&stored.published), users(&machine.published));
    Ok(())
}

/// A member that installs a snapshot and continues has the same state as one that has applied all entries.
fn check_replacement(commands: &[Generated], behind: usize, at: usize) -> Result<(), TestCaseError> {
    let at = at.min(commands.len());
    let behind = behind.min(at.saturating_sub(1));
    let dir = tempfile::tempdir().expect("a directory");
    let store = |name: &str, machine: &Machine| {
        let dir = dir.path().join(name);
        std::fs::create_dir(&dir).expect("made");
        SnapshotStore::new(Arc::new(RealDisk::new()), dir, 1, machine.published.keyspace.clone(), MEMBERSHIP, 0)
    };
    let [mut ahead, mut follower] = [0, 1].map(|_| Machine::open(MemBackend::new()));
    let me = MemberInfo {
        id: 1,
        name: String::new(),
        peer_urls: vec![],
        client_urls: vec![],
        is_learner: false,
        is_replica: false,
        has_vote: true,
    };
    let membership = daymark_raft::encode_members(LogId { term: 1, index: 1 }, &[me]);
    for machine in [&mut ahead, &mut follower] {
        let first = Committed { id: LogId { term: 1, index: 1 }, body: EntryBody::Membership(membership.clone()) };
        machine.applier.step([first]).expect("applied");
    }
    let apply = |machine: &mut Machine, from: usize, to: usize| {
        for (index, command) in commands.iter().enumerate().take(to).skip(from) {
            let entry = machine.entry(index as u64 + 2, std::slice::from_ref(command));
            machine.applier.step([entry]).expect("applied");
        }
    };
    apply(&mut ahead, 0, at);
    apply(&mut follower, 0, behind);
    follower.mailbox.set_wants_events(true);
    while follower.published.leases.pop().is_some() {}
    follower.published.leases.take_overflow();

    let (from, to) = (store("ahead", &ahead), store("follower", &follower));
    let made = from.snapshot(None, 7).expect("made");
    let (turn, _) = to.receive(made.manifest.clone()).expect("begun");
    for (number, file) in made.manifest.files.iter().enumerate() {
        let place = SnapshotPosition { file: number as u32, offset: 0 };
        to.write(turn, place, &made.read(place, file.bytes as usize).expect("read")).expect("written");
    }
    let received = to.complete(turn).and_then(|received| to.check(received)).expect("whole");
    follower.applier.install(received).expect("installed");
    let keyspace = &follower.published.keyspace;
    prop_assert_eq!(keyspace.usage(), ahead.published.keyspace.usage());
    prop_assert_eq!(follower.published.size.data_bytes(), ahead.published.size.data_bytes());
    prop_assert_eq!(follower.published.applied_index(), at as u64 + 1);
    prop_assert_eq!(follower.applier.applied(), Applied { log_end: Some(0), ..ahead.applier.applied() });
    prop_assert_eq!(
        follower.mailbox.left_out(),
        follower.published.keyspace.current_revision(),
        "watchers must read history"
    );
    prop_assert!(follower.published.leases.take_overflow(), "the lessor must read the table");
    check_same(&ahead, &follower)?;
    ahead.answers();
    follower.answers();
    apply(&mut ahead, at, commands.len());
    apply(&mut follower, at, commands.len());
    prop_assert_eq!(text(&follower.answers()), text(&ahead.answers()));
    check_same(&ahead, &follower)?;
    follower.check_attachments();
    Ok(())
}

fn check_same(ahead: &Machine, follower: &Machine) -> Result<(), TestCaseError> {
    prop_assert_eq!(follower.rows(), ahead.rows());
    let (a, b) = (&ahead.published, &follower.published);
    prop_assert_eq!(&**a.alarms.load(), &**b.alarms.load());
    prop_assert_eq!(&**a.members.load(), &**b.members.load());
    prop_assert_eq!(users(a), users(b));
    let read = |published: &Published| (published.keyspace.current_revision(), published.keyspace.compact_revision());
    prop_assert_eq!(read(a), read(b));
    let hash = |published: &Published| published.keyspace.hash(0, &|| false).expect("hashed");
    prop_assert_eq!(hash(a), hash(b));
    Ok(())
}

fn after(mut first: Vec<Generated>, rest: Vec<Generated>) -> Vec<Generated> {
    first.extend(rest);
    first
}

proptest! {
    #![proptest_config(cases!(200))]

    #[test]
    fn state_and_replies_do_not_depend_on_the_grouping(
        commands in prop::collection::vec(command(), 1..60),
        cuts in prop::collection::vec((1..6usize, any::<bool>()), 60),
    ) {
        check_grouping(&commands, cuts)?;
    }

    #[test]
    fn users_and_roles_do_not_depend_on_the_grouping(
        commands in prop::collection::vec(command_of_somebody(), 1..60),
        cuts in prop::collection::vec((1..6usize, any::<bool>()), 70),
    ) {
        check_grouping(&after(with_users(), commands), cuts)?;
    }

    #[test]
    fn a_replay_after_a_crash_gives_the_same_state(
        commands in prop::collection::vec(command(), 1..60),
        flushed in 0..60usize,
    ) {
        check_replay(&commands, flushed)?;
    }

    #[test]
    fn a_replay_after_a_crash_gives_the_same_users(
        commands in prop::collection::vec(command_of_somebody(), 1..60),
        flushed in 0..70usize,
    ) {
        check_replay(&after(with_users(), commands), flushed)?;
    }
}

proptest! {
    // Each case writes and syncs a few files.
    #![proptest_config(cases!(40))]

    #[test]
    fn an_installed_snapshot_equals_the_applied_log(
        commands in prop::collection::vec(command_of_somebody(), 1..60),
        (behind, at) in (0..60usize, 1..70usize),
    ) {
        check_replacement(&after(with_users(), commands), behind, at)?;
    }
}

/// Apply remembers who may write all keys of a lease, and checks again after a restart.
#[test]
fn remembered_lease_permissions_do_not_change_replies() {
    let by = |user: &'static str, auth_revision: u64, command: Generated| {
        Generated::As(Caller { user: Bytes::from_static(user.as_bytes()), auth_revision }, Box::new(command))
    };
    let by_root = |command| by("root", 1, command);
    let grant = |role: &str, key: &'static str, range_end: &'static str| {
        let perm_type = permission::Type::Readwrite as i32;
        let perm = Some(Permission { perm_type, key: key.into(), range_end: range_end.into() });
        by_root(Generated::RoleGrant(pb::AuthRoleGrantPermissionRequest { name: role.into(), perm }))
    };
    let put = |key: &'static str| {
        Generated::Put(pb::PutRequest { key: key.into(), value: "v".into(), lease: 1, ..Default::default() })
    };
    let mut machines = [0, 1].map(|_| Machine::open(MemBackend::new()));
    let mut index = 0;
    let mut answers = |machines: &mut [Machine; 2], commands: &[Generated]| {
        index += 1;
        machines.each_mut().map(|machine| {
            machine.applier.step([machine.entry(index, commands)]).expect("applied");
            text(&machine.answers())
        })
    };
    let users = [
        by_root(Generated::RoleAdd(pb::AuthRoleAddRequest { name: "all".into() })),
        by_root(Generated::UserGrant(pb::AuthUserGrantRoleRequest { user: "amy".into(), role: "all".into() })),
        grant("all", "a", "z"),
        grant("r", "b", "c"),
        by_root(Generated::Grant(pb::LeaseGrantRequest { id: 1, ttl: 100 })),
    ];
    answers(&mut machines, &after(with_users(), users.into()));
    let revision = machines[0].published.auth.load().revision();
    // Amy's identity has a newer auth revision than this state.
    let [attached, _] = answers(&mut machines, &[by("bob", revision, put("b1")), by("amy", revision + 1, put("a"))]);
    assert!(attached.iter().all(|answer| answer.starts_with("Ok")), "{attached:?}");
    machines[1] = Machine::open(machines[1].backend.clone());
    let [remembers, restarted] = answers(&mut machines, &[by("bob", revision, put("b2"))]);
    assert_eq!(restarted, ["Err(PermissionDenied)"]);
    assert_eq!(remembers, restarted);
    assert_eq!(machines[0].rows(), machines[1].rows());
}

fn put(number: u64) -> Generated {
    Generated::Put(pb::PutRequest { key: "k".into(), value: number.to_string().into(), ..Default::default() })
}

/// Raft's thread does this between its heartbeats.
#[test]
fn only_what_needs_no_disk_is_applied_at_once() {
    use pb::request_op::Request::{RequestPut, RequestRange};
    let mut machine = Machine::open(MemBackend::new());
    let put_of = |key: &'static str, bytes| pb::PutRequest {
        key: key.into(),
        value: vec![0; bytes].into(),
        ..Default::default()
    };
    let update = |key: &'static str, otherwise| {
        let compare = vec![pb::Compare { key: key.into(), ..Default::default() }];
        let [success, failure] = [RequestPut(put_of(key, 1)), RequestRange(otherwise)]
            .map(|request| vec![pb::RequestOp { request: Some(request) }]);
        Generated::Txn(pb::TxnRequest { compare, success, failure })
    };
    let read = pb::RangeRequest { key: "k".into(), ..Default::default() };
    let delete = pb::DeleteRangeRequest { key: "a".into(), range_end: "b".into(), ..Default::default() };
    let cases = [
        (vec![put(1)], true),
        (vec![update("k", read.clone())], true),
        (vec![update("k", pb::RangeRequest { revision: 2, ..read.clone() })], false),
        (vec![update("k", pb::RangeRequest { range_end: "l".into(), ..read.clone() })], false),
        (vec![put(2), Generated::Delete(delete)], false),
        ((0..1000).map(put).collect(), false),
        (vec![Generated::Put(put_of("large", 100_000))], false),
        (vec![Generated::Put(put_of("large", 1))], false),
        (vec![Generated::Put(put_of("large", 1))], true),
        (vec![Generated::Put(put_of("cold", 100_000))], false),
    ];
    for (index, (commands, is_quick)) in (1..).zip(cases) {
        assert_eq!(machine.submit([machine.entry(index, &commands)]), is_quick, "entry {index}");
    }

    // The record of "k" is in the caches, and that of "cold" is not.
    Indexer::new(machine.published.keyspace.caches()).step(usize::MAX);
    machine.backend.set_slow(true);
    let (applied, looked_up) = (machine.published.applied_index(), machine.backend.looked_up());
    let mut entries = VecDeque::from([
        machine.entry(applied + 1, &[update("k", read)]),
        machine.entry(applied + 2, &[Generated::Put(put_of("cold", 1))]),
    ]);
    machine.answers();
    assert!(!machine.applier.step_at_once(&mut entries).expect("nothing fails"));
    assert_eq!((entries.len(), machine.backend.looked_up()), (1, looked_up));
    assert_eq!((machine.published.applied_index(), machine.answers().len()), (applied, 0), "the write has to wait");
    machine.applier.step(entries).expect("applied");
    assert_eq!((machine.published.applied_index(), machine.answers().len()), (applied + 2, 2));
}

/// A small event keeps its whole log entry in memory.
#[test]
fn events_count_with_the_log_entry_that_they_keep() {
    let mut machine = Machine::open(MemBackend::new());
    machine.mailbox.set_wants_events(true);
    let put = |key: &'static str, bytes: usize| {
        let put = pb::PutRequest { key: key.into(), value: vec![0; bytes].into(), ..Default::default() };
        pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
    };
    let (success, failure) = (vec![put("k", 0)], vec![put("other", 1 << 20)]);
    let txn = pb::TxnRequest { success, failure, ..Default::default() };
    machine.applier.step([machine.entry(1, &[Generated::Txn(txn)])]).expect("applied");
    let shown = machine.mailbox.pop_applied().expect("somebody watches");
    assert_eq!(shown.events.len(), 1);
    assert!(shown.bytes > 1 << 20, "{}", shown.bytes);
}

#[test]
fn previous_values_are_read_on_demand_and_within_a_bound() {
    use daymark_state::published::mailbox::lacks_previous;
    let keys = || (0..12).map(|number| Bytes::from(format!("a{number}")));
    let fitting = daymark_core::memory::Use::WriteBatch.bytes().div_ceil(1 << 20);
    for (prefix, prev_kv, read) in [(b"a", false, 0), (b"b", true, 0), (b"a", true, fitting)] {
        let backend = MemBackend::new();
        let (_, mut writer) = Keyspace::open(backend.clone()).expect("empty");
        writer.raise_format(daymark_storage::mvcc::layout::FORMAT_LARGE_VALUES);
        let mut txn = writer.begin();
        keys().for_each(|key| drop(txn.put(key, vec![7; 1 << 20].into(), 0).expect("put")));
        txn.finish();
        writer.commit(LogId { term: 1, index: 1 }).expect("written");
        let mut machine = Machine::open(backend);
        machine.mailbox.set_wants_events(true);
        machine.mailbox.watch(&KeyRange::prefix(prefix), prev_kv);
        let delete = |key| {
            let delete = pb::DeleteRangeRequest { key, prev_kv: true, ..Default::default() };
            let success = vec![pb::RequestOp { request: Some(pb::request_op::Request::RequestDeleteRange(delete)) }];
            Generated::Txn(pb::TxnRequest { success, ..Default::default() })
        };
        machine.applier.step([machine.entry(2, &keys().map(delete).collect::<Vec<_>>())]).expect("applied");
        let events = &machine.mailbox.pop_applied().expect("no event is left out").events;
        assert_eq!((events.len(), events.iter().filter(|event| !lacks_previous(event)).count()), (12, read));
    }
}

#[test]
fn a_large_delete_builds_no_events() {
    let keys = 2 * daymark_core::memory::Use::WriteBatch.bytes() / 2000;
    let backend = MemBackend::new();
    let (_, mut writer) = Keyspace::open(backend.clone()).expect("empty");
    let mut txn = writer.begin();
    (0..keys).for_each(|number| drop(txn.put(format!("a{number}").into(), vec![7; 2000].into(), 0).expect("put")));
    txn.finish();
    writer.commit(LogId { term: 1, index: 1 }).expect("written");
    let mut machine = Machine::open(backend);
    machine.mailbox.set_wants_events(true);
    let delete = pb::DeleteRangeRequest { key: "a".into(), range_end: "b".into(), prev_kv: false };
    let success = vec![pb::RequestOp { request: Some(pb::request_op::Request::RequestDeleteRange(delete)) }];
    let commands = [put(1), Generated::Txn(pb::TxnRequest { success, ..Default::default() }), put(2)];
    machine.applier.step([machine.entry(2, &commands)]).expect("applied");
    assert!(machine.mailbox.pop_applied().is_none());
    assert_eq!(machine.mailbox.left_out(), 5, "watchers read the write batch from history");
    machine.applier.step([machine.entry(3, &[put(3)])]).expect("applied");
    assert_eq!(machine.mailbox.pop_applied().map(|batch| batch.events.len()), Some(1));
}

/// Each count looks at all changes in the write batch, so a long batch would make its counts slow.
#[test]
fn many_counts_end_a_write_batch_early() {
    let op = |request| pb::RequestOp { request: Some(request) };
    let range = pb::RangeRequest { key: "q".into(), range_end: "r".into(), ..Default::default() };
    let first = pb::RangeRequest { limit: 1, ..range.clone() };
    let count = pb::RangeRequest { count_only: true, ..range };
    for (read, batches_expected) in [(None, 1..2), (Some(first), 2..20), (Some(count), 2..20)] {
        let mut machine = Machine::open(MemBackend::new());
        machine.mailbox.set_wants_events(true);
        let entry = |index: u64| {
            let put = pb::PutRequest { key: format!("q{index:04}").into(), ..Default::default() };
            let mut success = vec![op(pb::request_op::Request::RequestPut(put))];
            success.extend(read.clone().map(|read| op(pb::request_op::Request::RequestRange(read))));
            machine.entry(index, &[Generated::Txn(pb::TxnRequest { success, ..Default::default() })])
        };
        let entries: Vec<_> = (1..=2000).map(entry).collect();
        machine.applier.step(entries).expect("applied");
        let batches = std::iter::from_fn(|| machine.mailbox.pop_applied()).count();
        assert!(batches_expected.contains(&batches), "{batches}");
        assert_eq!(machine.mailbox.left_out(), 0, "no event was left out");
    }
}

#[test]
fn the_thread_applies_all_queued_entries_before_it_ends() {
    let machine = Machine::open(MemBackend::new());
    // Every tenth is too large to be applied at once. The following ones must not overtake it.
    let commands = |index| (0..if index % 10 == 0 { 200 } else { 1 }).map(put).collect::<Vec<_>>();
    let entries: Vec<_> = (1..=400).map(|index| machine.entry(index, &commands(index))).collect();
    let Machine { mailbox, published, applier, .. } = machine;
    let (mut queue, thread) = daymark_state::apply::start(applier, Box::new(|why| panic!("{why}"))).expect("a thread");
    entries.into_iter().for_each(|entry| queue.submit(vec![entry]).expect("taken"));
    drop(queue);
    thread.join().expect("it ends when all is applied");
    assert_eq!(published.applied_index(), 400);
    let batches: Vec<u64> = std::iter::from_fn(|| mailbox.pop_replies()).map(|replies| replies.batch).collect();
    assert_eq!(batches, (1..=400).collect::<Vec<u64>>(), "answered in order");
}
