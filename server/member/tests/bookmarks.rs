//! What the front end admits or refuses because of bookmarks, before it proposes a command.

use daymark_api::daymark::v1;
use daymark_api::etcdserverpb as pb;
use daymark_core::command::Kind;
use daymark_core::error::Error;
use daymark_core::limits;
use daymark_core::request::Request;
use daymark_member::config::requests::Settings;
use daymark_state::published::DiskSpace;

use crate::member::TestMember;

fn call(member: &TestMember, request: Request) -> Result<(), Error> {
    member.call(request).map(drop)
}

/// Creates a bookmark of the keys from `key` to `end`.
fn create(name: &str, key: &'static str, end: &str, prev_kv: bool) -> Request {
    let (name, key, range_end) = (name.into(), key.into(), end.to_owned().into());
    Request::BookmarkCreate(v1::CreateRequest { name, key, range_end, prev_kv, ..Default::default() })
}

fn advance(name: &str, revision: i64) -> Request {
    Request::BookmarkAdvance(v1::AdvanceRequest { name: name.into(), id: 0, revision })
}

fn delete(name: &str) -> Request {
    Request::BookmarkDelete(v1::DeleteRequest { name: name.into() })
}

#[test]
fn a_missing_bookmark_cannot_be_advanced_or_deleted() {
    let member = TestMember::new();
    for request in [advance("unheard-of", 1), delete("unheard-of")] {
        assert_eq!(call(&member, request), Err(Error::BookmarkNotFound));
    }
    member.stop();
}

#[test]
fn a_full_disk_refuses_only_new_bookmarks() {
    let member = TestMember::new();
    assert_eq!(call(&member, create("old", "a", "b", false)), Ok(()));
    for disk_space in [DiskSpace::Low, DiskSpace::Exhausted] {
        member.frontend.shared.published.set_disk_space(disk_space);
        assert_eq!(call(&member, create("new", "a", "b", false)), Err(Error::NoSpace));
        assert_eq!(call(&member, create("old", "a", "b", false)), Ok(()));
        assert_eq!(call(&member, create("old", "a", "c", false)), Err(Error::BookmarkExists));
        assert_eq!(call(&member, advance("old", 1)), Ok(()));
    }
    member.stop();
}

#[test]
fn a_full_disk_does_not_reveal_which_bookmarks_exist() {
    let member = TestMember::new();
    assert_eq!(call(&member, create("old", "a", "b", false)), Ok(()));
    let root = pb::AuthUserAddRequest { name: "root".into(), ..Default::default() };
    member.wait(async |frontend| frontend.proposer.propose_own(Kind::UserAdd, &root).await).expect("added");
    let grant = pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
    member.wait(async |frontend| frontend.proposer.propose_own(Kind::UserGrantRole, &grant).await).expect("granted");
    assert_eq!(call(&member, Request::AuthEnable(pb::AuthEnableRequest {})), Ok(()));
    let refusal = call(&member, create("new", "a", "b", false)).expect_err("the caller has not logged in");
    member.frontend.shared.published.set_disk_space(DiskSpace::Low);
    for name in ["old", "new"] {
        assert_eq!(call(&member, create(name, "a", "b", false)).as_ref(), Err(&refusal), "{name}");
    }
    member.stop();
}

#[test]
fn an_exceeded_quota_refuses_only_new_bookmarks() {
    let member = TestMember::with_settings(Settings { quota_bytes: 1, ..Settings::default() });
    let Request::BookmarkCreate(old) = create("old", "a", "b", false) else { unreachable!("it is a Create") };
    // A member with a larger quota would propose this.
    member.wait(async |frontend| frontend.proposer.propose_own(Kind::BookmarkCreate, &old).await).expect("created");
    assert_eq!(call(&member, create("new", "a", "b", false)), Err(Error::NoSpace));
    let alarms = member.frontend.shared.published.alarms.load_full();
    assert!(alarms.iter().any(|alarm| alarm.alarm == pb::AlarmType::Nospace as i32));
    assert_eq!(call(&member, create("old", "a", "b", false)), Ok(()));
    member.stop();
}

const DELETE_MEMORY_BYTES: u64 = 16 << 20;

/// A member with 2 MB of values under each of the prefixes `a` and `k`. The keys under `k` have the lease 7.
fn member_with_values() -> TestMember {
    let settings = Settings { delete_memory_bytes_max: DELETE_MEMORY_BYTES, ..Settings::default() };
    let member = TestMember::with_settings(settings);
    assert_eq!(call(&member, Request::LeaseGrant(pb::LeaseGrantRequest { id: 7, ttl: 1000 })), Ok(()));
    for (prefix, lease) in [("a", 0), ("k", 7)] {
        for n in 0..20 {
            let (key, value) = (format!("{prefix}{n:02}").into(), vec![b'v'; 100_000].into());
            assert_eq!(call(&member, Request::Put(pb::PutRequest { key, value, lease, ..Default::default() })), Ok(()));
        }
    }
    member
}

/// Creates the bookmarks `0` to `7`. Their ranges differ, and each contains the prefix `k`.
fn create_eight_journals(member: &TestMember, prev_kv: bool) {
    for n in 0..8 {
        assert_eq!(call(member, create(&n.to_string(), "k", &format!("l{n}"), prev_kv)), Ok(()));
    }
}

fn delete_range(key: &'static str, end: &'static str) -> Request {
    Request::DeleteRange(pb::DeleteRangeRequest { key: key.into(), range_end: end.into(), ..Default::default() })
}

/// The values alone need 4 MB of memory or disk space, and each journal needs as much again.
#[test]
fn the_copies_in_journals_count_for_a_delete() {
    let member = member_with_values();
    create_eight_journals(&member, true);
    let too_large = Err(Error::DeleteTooLarge(DELETE_MEMORY_BYTES));
    assert_eq!(call(&member, delete_range("k", "l")), too_large);
    assert_eq!(call(&member, Request::LeaseRevoke(pb::LeaseRevokeRequest { id: 7 })), too_large);
    member.flush();
    let member = member.kill();
    let published = member.frontend.shared.published.clone();
    assert_eq!(call(&member, delete_range("k", "l")), too_large, "a start finds the journals again");
    assert_eq!(call(&member, delete_range("a", "b")), Ok(()), "no journal has these keys");
    (2..8).for_each(|n| assert_eq!(call(&member, delete(&n.to_string())), Ok(())));
    published.set_free_bytes(limits::DISK_HARD_RESERVE_BYTES + (8 << 20));
    assert_eq!(call(&member, delete_range("k", "l")), Err(Error::NoSpace));
    published.set_free_bytes(u64::MAX);
    assert_eq!(call(&member, delete_range("k", "l")), Ok(()), "the copies for two journals fit");
    member.stop();
}

#[test]
fn journals_without_prev_kv_count_no_values() {
    let member = member_with_values();
    create_eight_journals(&member, false);
    assert_eq!(call(&member, delete_range("k", "l")), Ok(()));
    member.stop();
}
