//! Bookmark requests that the front end admits or refuses before it proposes them.

use daymark_api::daymark::v1;
use daymark_api::etcdserverpb as pb;
use daymark_server::command::Kind;
use daymark_server::config::requests::Settings;
use daymark_server::error::Error;
use daymark_server::published::DiskSpace;
use daymark_server::request::Request;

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

/// A member of a version without bookmarks would stop at the command.
#[test]
fn nothing_is_proposed_before_the_first_bookmark() {
    let member = TestMember::new();
    for request in [advance("unheard-of", 1), delete("unheard-of")] {
        assert_eq!(call(&member, request), Err(Error::BookmarkNotFound));
    }
    assert!(!member.everything_written().windows(10).any(|bytes| bytes == b"unheard-of"));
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
