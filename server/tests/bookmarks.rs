//! Bookmark requests that the front end admits or refuses before it proposes them.

use daymark_api::daymark::v1;
use daymark_server::error::Error;
use daymark_server::request::Request;

use crate::member::TestMember;

fn call(member: &TestMember, request: Request) -> Result<(), Error> {
    member.call(request).map(drop)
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
