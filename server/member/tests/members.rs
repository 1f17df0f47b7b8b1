//! Membership changes on a leader whose other members do not run. Tests with real processes cover whole clusters.

use daymark_api::etcdserverpb as pb;
use daymark_core::command::{FounderName, MemberAttributes};
use daymark_core::error::Error;
use daymark_core::metrics::exposition::Exposition;
use daymark_core::request::{Reply, Request};
use daymark_member::config::requests::Settings;

use crate::member::{MEMBER, TestMember};

fn add(member: &TestMember, url: &str, is_learner: bool) -> Result<pb::Member, Error> {
    let request = pb::MemberAddRequest { peer_ur_ls: vec![url.into()], is_learner };
    match member.call(Request::MemberAdd(request))? {
        Reply::MemberAdd(reply) => {
            let added = reply.member.expect("a member");
            assert!(reply.members.contains(&added));
            Ok(added)
        }
        other => panic!("{other:?}"),
    }
}

fn remove(member: &TestMember, id: u64) -> Result<Vec<pb::Member>, Error> {
    match member.call(Request::MemberRemove(pb::MemberRemoveRequest { id }))? {
        Reply::MemberRemove(reply) => Ok(reply.members),
        other => panic!("{other:?}"),
    }
}

fn list(member: &TestMember) -> Vec<(bool, String)> {
    match member.call(Request::MemberList(pb::MemberListRequest { linearizable: true })) {
        Ok(Reply::MemberList(reply)) => {
            let mut members: Vec<_> =
                reply.members.into_iter().map(|member| (member.is_learner, member.peer_ur_ls.concat())).collect();
            members.sort();
            members
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn members_are_added_and_removed_for_good() {
    // The other members have not started.
    let settings = Settings { strict_changes: false, ..Settings::default() };
    let mut member = TestMember::with_settings(settings);
    let learner = add(&member, "http://b:1", true).expect("added");
    assert!(learner.is_learner && learner.name.is_empty() && learner.client_ur_ls.is_empty());
    assert_eq!(add(&member, "http://c:1", true).err(), Some(Error::TooManyLearners));
    assert_eq!(add(&member, "http://peer:2380", false).err(), Some(Error::PeerUrlsExist));
    let voter = add(&member, "http://c:1", false).expect("added");
    assert!(!voter.is_learner, "the list shows a voter before it has its vote");
    let all = [(false, "http://c:1".to_owned()), (false, "http://peer:2380".into()), (true, "http://b:1".into())];
    assert_eq!(list(&member), all);

    member.flush();
    member = member.kill();
    assert_eq!(list(&member), all, "after a restart");
    let left = remove(&member, learner.id).expect("removed");
    assert_eq!(left.iter().map(|member| member.id).filter(|id| *id == learner.id).count(), 0);
    assert_eq!(remove(&member, learner.id).err(), Some(Error::MemberNotFound));
    remove(&member, voter.id).expect("removed");
    for flushes in [false, true] {
        if flushes {
            member.flush();
        }
        member = member.kill();
        let list = member.frontend.shared.published.members.load_full();
        let removed: Vec<u64> = list.removed.iter().copied().collect();
        let mut expected = vec![learner.id, voter.id];
        expected.sort_unstable();
        assert_eq!((removed, list.members.len(), list.members[0].id), (expected, 1, MEMBER));
        let known = member.frontend.shared.published.peer_urls();
        assert!(known.iter().all(|(id, _)| *id != voter.id), "raft does not connect to a removed member");
    }
    assert!(member.frontend.shared.raft.read_barrier_now().is_some(), "a lone member needs no other one for a read");
    member.stop();
}

#[test]
fn peer_urls_are_stored_with_the_scheme_in_lower_case() {
    let member = TestMember::with_settings(Settings { strict_changes: false, ..Settings::default() });
    assert_eq!(add(&member, "HTTP://peer:2380", true).err(), Some(Error::PeerUrlsExist));
    let learner = add(&member, "HTTP://Host:1", true).expect("added");
    assert_eq!(learner.peer_ur_ls, ["http://Host:1"]);
    for (given, stored) in [
        ("Https://Host:2", "https://Host:2"),
        ("unix:/run/b", "unix:///run/b"),
        ("unix://b:1", "unix://b:1"),
        ("http://[::1]:2", "http://[::1]:2"),
        ("No:URL", "No:URL"),
    ] {
        let update = pb::MemberUpdateRequest { id: learner.id, peer_ur_ls: vec![given.into()] };
        member.call(Request::MemberUpdate(update)).expect("updated");
        assert_eq!(list(&member)[1], (true, stored.to_owned()));
    }
    member.stop();
}

#[test]
fn an_initial_name_is_shown_until_the_member_publishes() {
    let settings = Settings { strict_changes: false, ..Settings::default() };
    let mut member = TestMember::with_settings(settings);
    let other = add(&member, "http://b:1", false).expect("added").id;
    let publish = |member: &TestMember, id, name: &str, client_urls: &[&str]| {
        let founder = |id, name: &str| FounderName { id, name: name.into() };
        let founders = vec![founder(other, "b"), founder(MEMBER, "x"), founder(0x77, "nobody")];
        let client_urls = client_urls.iter().map(ToString::to_string).collect();
        let attributes = MemberAttributes { id, name: name.into(), client_urls, founders };
        member.wait(async |frontend| frontend.publish_attributes(&attributes).await).expect("published");
    };
    let names = |member: &TestMember| {
        let list = member.frontend.shared.published.members.load_full();
        let of = |id| list.get(id).map(|member| (member.name.clone(), member.client_ur_ls.len()));
        assert_eq!(list.members.len(), 2);
        [of(MEMBER), of(other)].map(|known| known.expect("a member"))
    };
    publish(&member, MEMBER, "a", &["http://a:2"]);
    assert_eq!(names(&member), [("a".to_owned(), 1), ("b".to_owned(), 0)]);
    publish(&member, other, "c", &["http://b:2"]);
    publish(&member, MEMBER, "a", &["http://a:2"]);
    let all = [("a".to_owned(), 1), ("c".to_owned(), 1)];
    assert_eq!(names(&member), all, "published attributes are not overwritten");
    member.flush();
    member = member.kill();
    assert_eq!(names(&member), all, "after a restart");
    member.stop();
}

/// A member that was added but has not started counts as unreachable.
#[test]
fn a_change_that_endangers_the_quorum_is_refused() {
    let member = TestMember::new();
    member.wait(async |frontend| {
        let attributes = MemberAttributes { id: MEMBER, name: "a".into(), ..Default::default() };
        frontend.publish_attributes(&attributes).await.expect("published");
    });
    let second = add(&member, "http://b:1", false).expect("a lone member may always get a second");
    assert_eq!(add(&member, "http://c:1", false).err(), Some(Error::NotEnoughStartedMembers));
    assert_eq!(add(&member, "http://c:1", true).err(), Some(Error::Unhealthy), "the second does not answer");
    assert_eq!(remove(&member, MEMBER).err(), Some(Error::NotEnoughStartedMembers));
    let promote = Request::MemberPromote(pb::MemberPromoteRequest { id: second.id });
    assert_eq!(member.call(promote).err(), Some(Error::LearnerNotReady), "it has its vote when it has caught up");
    remove(&member, second.id).expect("one that is down may go");
    let learner = add(&member, "http://d:1", true).expect("added");
    // This learner has received no log.
    let promote = Request::MemberPromote(pb::MemberPromoteRequest { id: learner.id });
    assert_eq!(member.call(promote).err(), Some(Error::LearnerNotReady));
    let mut metrics = Exposition::default();
    member.frontend.shared.published.promotions.expose(&mut metrics);
    assert!(metrics.finish().contains("in sync with leader\"} 2\n"), "both are counted");
    member.stop();
}

#[test]
fn leadership_is_not_moved_to_an_unknown_member() {
    let member = TestMember::new();
    let request = |target_id| Request::MoveLeader(pb::MoveLeaderRequest { target_id });
    assert_eq!(member.call(request(0x77)).err(), Some(Error::BadLeaderTransferee));
    assert!(member.call(request(MEMBER)).is_ok(), "it leads already");
    assert_eq!(member.frontend.shared.published.role().name(), "voter");
    member.stop();
}
