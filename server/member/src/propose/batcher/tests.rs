//! Tests of the batcher, with a list of the proposed batches in the place of Raft.

use std::rc::Rc;

use bytes::Bytes;
use daymark_api::etcdserverpb as pb;
use daymark_raft::{ProposeError, Waiter};
use daymark_state::published::mailbox::JoinedReplyTo;
use futures_util::FutureExt;

use super::*;
use daymark_core::request::Reply;

type Sent = Rc<RefCell<Vec<CommandBatch>>>;

const TIMEOUT: Duration = Duration::from_secs(7);

fn batcher() -> (Rc<Batcher>, Arc<Mailbox>, Sent) {
    let (mailbox, sent) = (Mailbox::new(1 << 20), Sent::default());
    let to = sent.clone();
    let propose = Box::new(move |batch: ClosedBatch| to.borrow_mut().push(batch.into()));
    (Rc::new(Batcher::new(mailbox.clone(), TIMEOUT, propose)), mailbox, sent)
}

fn submit(batcher: &Batcher, value_bytes: usize) -> Submitted {
    let put = pb::PutRequest { key: "k".into(), value: vec![0; value_bytes].into(), ..Default::default() };
    batcher.submit(0, Kind::Put, 1, None, &put, Terms::default()).expect("admitted")
}

/// How many commands each proposed batch has.
fn counts(sent: &Sent) -> Vec<usize> {
    let commands = |batch: &CommandBatch| Bytes::copy_from_slice(&batch.payload[BATCH_HEADER_BYTES..]);
    sent.borrow().iter().map(|batch| command::commands(commands(batch)).filter(Result::is_ok).count()).collect()
}

fn replies(batch: u64, revisions: &[i64]) -> BatchReplies {
    let reply = |revision: &i64| {
        let header = Some(pb::ResponseHeader { revision: *revision, ..Default::default() });
        Answer::from(Ok(Reply::Put(pb::PutResponse { header, prev_kv: None })))
    };
    BatchReplies { batch, outcome: BatchOutcome::Applied(revisions.iter().map(reply).collect()) }
}

fn revision(result: Option<CommandResult>) -> Option<i64> {
    match result? {
        Ok(Reply::Put(put)) => put.header.map(|header| header.revision),
        other => panic!("{other:?}"),
    }
}

/// Runs the tasks of one turn, as the loop of the net thread does.
async fn tick() {
    for _ in 0..4 {
        tokio::task::yield_now().await;
    }
}

fn run(test: impl AsyncFnOnce()) {
    let runtime = tokio::runtime::Builder::new_current_thread().build();
    runtime.expect("a runtime").block_on(tokio::task::LocalSet::new().run_until(test()));
}

#[test]
fn a_batch_writes_no_more_keys_than_there_is_memory_for() {
    run(async || {
        let (batcher, _mailbox, sent) = batcher();
        batcher.set_weight_max(3);
        let _singles: Vec<_> = (0..5).map(|_| submit(&batcher, 1)).collect();
        let txn = pb::TxnRequest::default();
        let _large = batcher.submit(0, Kind::Txn, 10, None, &txn, Terms::default()).expect("alone it may");
        let _last = submit(&batcher, 1);
        assert_eq!(counts(&sent), [3, 2]);
        let state = batcher.state.borrow();
        assert_eq!((state.full.len(), state.full[0].callers.len(), state.open.callers.len()), (1, 1, 1));
    });
}

#[test]
fn a_backlog_refuses_only_callers_that_would_be_late() {
    run(async || {
        let (batcher, _mailbox, _sent) = batcher();
        batcher.set_weight_max(1);
        let _queued: Vec<_> = (0..1000).map(|_| submit(&batcher, 1)).collect();
        let admit =
            |millis| batcher.admit(Deadline::At(Instant::now().into_std() + Duration::from_millis(millis))).map(drop);
        assert_eq!(admit(1), Ok(()), "a queue that stands still has no pace");
        for batch in 0..10 {
            std::thread::sleep(Duration::from_millis(1));
            batcher.handle_replies(replies(batch, &[1]));
            batcher.seal(false);
        }
        assert_eq!(admit(500), Err(Error::TooManyRequests));
        assert_eq!(batcher.admit(Deadline::Exempt), Ok(None), "the member's own commands");
        batcher.state.borrow_mut().full.truncate(1);
        assert_eq!(admit(5000), Ok(()));
    });
}

#[test]
fn a_command_that_reaches_the_head_of_a_backlog_too_late_is_not_proposed() {
    run(async || {
        let (batcher, _mailbox, sent) = batcher();
        batcher.set_weight_max(2);
        let within = |millis| {
            let deadline = Some(Instant::now().into_std() + Duration::from_millis(millis));
            let terms = Terms { deadline, ..Terms::default() };
            batcher.submit(0, Kind::Put, 1, None, &pb::PutRequest::default(), terms).expect("admitted")
        };
        let _ahead: Vec<_> = (0..10).map(|_| submit(&batcher, 1)).collect();
        let mut behind = [1, 1, 1, 60_000, 60_000].map(within);
        for batch in 0..4 {
            std::thread::sleep(Duration::from_millis(2));
            batcher.handle_replies(replies(batch, &[1, 2]));
            batcher.seal(false);
        }
        assert_eq!(counts(&sent), [2, 2, 2, 2, 2, 1]);
        let answers = behind.each_mut().map(|submitted| submitted.now_or_never().map(Result::err));
        let refused = || Some(Some(Error::TooManyRequests));
        assert_eq!(answers, [refused(), refused(), refused(), None, None]);
        let state = batcher.state.borrow();
        assert_eq!(state.waiting_bytes, state.open.bytes.len());
    });
}

#[test]
fn commands_of_one_tick_share_a_batch_and_get_their_own_answers() {
    run(async || {
        let (batcher, _mailbox, sent) = batcher();
        let running = batcher.clone();
        tokio::task::spawn_local(async move { running.run().await });
        tick().await;
        let (mut a, mut b) = (submit(&batcher, 1), submit(&batcher, 2));
        assert_eq!(sent.borrow().len(), 0, "not before the end of the tick");
        tick().await;
        assert_eq!(counts(&sent), [2]);
        assert!((&mut a).now_or_never().is_none());
        batcher.handle_replies(replies(0, &[5, 6]));
        assert_eq!(revision((&mut b).now_or_never()), Some(6));
        assert_eq!(revision((&mut a).now_or_never()), Some(5));
    });
}

#[test]
fn batches_grow_while_as_many_as_allowed_are_in_flight() {
    run(async || {
        let (batcher, _mailbox, sent) = batcher();
        let running = batcher.clone();
        tokio::task::spawn_local(async move { running.run().await });
        let mut callers = Vec::new();
        for _ in 0..COMMAND_BATCHES_IN_FLIGHT_MAX + 3 {
            callers.push(submit(&batcher, 1));
            tick().await;
        }
        assert_eq!(sent.borrow().len(), COMMAND_BATCHES_IN_FLIGHT_MAX);
        batcher.handle_replies(replies(0, &[2]));
        tick().await;
        assert_eq!(counts(&sent).last().copied(), Some(3));
    });
}

#[test]
fn a_full_batch_does_not_wait_for_the_end_of_the_tick() {
    let (batcher, _mailbox, sent) = batcher();
    let _big: Vec<_> = (0..5).map(|_| submit(&batcher, 300 << 10)).collect();
    assert_eq!(counts(&sent), [4]);
    let _many: Vec<_> = (0..COMMAND_BATCH_COUNT_MAX).map(|_| submit(&batcher, 1)).collect();
    assert_eq!(counts(&sent).last().copied(), Some(COMMAND_BATCH_COUNT_MAX));
}

#[test]
fn callers_that_go_away_leave_nothing_behind() {
    let (batcher, _mailbox, _sent) = batcher();
    for round in 0..100 {
        let (gone, mut stays) = (submit(&batcher, 1), submit(&batcher, 1));
        assert!((&mut stays).now_or_never().is_none());
        drop(gone);
        batcher.seal(true);
        batcher.handle_replies(replies(round, &[2, 3]));
        match round % 2 {
            0 => assert_eq!(revision((&mut stays).now_or_never()), Some(3)),
            _ => drop(stays),
        }
    }
    let state = batcher.state.borrow();
    assert_eq!((state.waiting_bytes, state.in_flight.len()), (0, 0));
}

/// Other clients may have written since.
#[test]
fn what_was_given_up_while_there_was_no_leader_is_not_proposed() {
    let (batcher, _mailbox, sent) = batcher();
    batcher.set_raft_state(RaftState::Leaderless);
    let a_whole_batch: Vec<_> = (0..4).map(|_| submit(&batcher, 300 << 10)).collect();
    let (gone, mut stays) = (submit(&batcher, 1), submit(&batcher, 2));
    drop((a_whole_batch, gone));
    batcher.seal(true);
    assert_eq!(sent.borrow().len(), 0, "there is nobody to take them");

    batcher.set_raft_state(RaftState::Ready);
    batcher.seal(true);
    let commands = Bytes::copy_from_slice(&sent.borrow()[0].payload[BATCH_HEADER_BYTES..]);
    let value_bytes = |command| match command {
        Ok((None, command::Command::Put(put))) => put.value.len(),
        other => panic!("{other:?}"),
    };
    assert_eq!(command::commands(commands).map(value_bytes).collect::<Vec<_>>(), [2]);
    batcher.handle_replies(replies(0, &[5]));
    assert_eq!(revision((&mut stays).now_or_never()), Some(5));
    let state = batcher.state.borrow();
    assert_eq!((sent.borrow().len(), state.waiting_bytes, state.full.len()), (1, 0, 0));
}

#[test]
fn reservations_last_until_the_command_is_answered() {
    let (batcher, _mailbox, sent) = batcher();
    let reserved = Rc::new(());
    let submit_with_it = || {
        let put = pb::PutRequest { key: "k".into(), ..Default::default() };
        let terms = Terms { reserved: Some(Box::new(reserved.clone())), ..Terms::default() };
        batcher.submit(0, Kind::Put, 1, None, &put, terms).expect("admitted")
    };
    drop(submit_with_it());
    batcher.seal(true);
    assert_eq!((sent.borrow().len(), Rc::strong_count(&reserved)), (1, 2), "it is done without its caller");
    batcher.handle_replies(replies(0, &[2]));
    assert_eq!(Rc::strong_count(&reserved), 1);

    batcher.set_raft_state(RaftState::Leaderless);
    drop(submit_with_it());
    assert_eq!(Rc::strong_count(&reserved), 2);
    batcher.set_raft_state(RaftState::Ready);
    batcher.seal(true);
    assert_eq!((sent.borrow().len(), Rc::strong_count(&reserved)), (1, 1));
}

#[test]
fn a_batch_is_given_up_when_nobody_waits_for_it_any_more() {
    let (batcher, _mailbox, sent) = batcher();
    let is_given_up = |place: usize, at: Instant| {
        batcher.expire(at);
        sent.borrow()[place].waiter.is_given_up()
    };
    let (gone, stays) = (submit(&batcher, 1), submit(&batcher, 1));
    batcher.seal(true);
    drop(gone);
    assert!(!is_given_up(0, Instant::now()));
    drop(stays);
    assert!(is_given_up(0, Instant::now()));
    let _late = submit(&batcher, 1);
    batcher.seal(true);
    assert!(!is_given_up(1, Instant::now()));
    assert!(is_given_up(1, Instant::now() + TIMEOUT * 2));
}

#[test]
fn a_batch_that_raft_fails_tells_every_caller_why() {
    let (batcher, mailbox, sent) = batcher();
    let (mut a, mut b) = (submit(&batcher, 1), submit(&batcher, 1));
    batcher.seal(true);
    sent.borrow_mut().pop().expect("proposed").waiter.fail(ProposeError::LeaderChanged);
    batcher.handle_replies(mailbox.pop_replies().expect("told"));
    for caller in [&mut a, &mut b] {
        assert!(matches!(caller.now_or_never(), Some(Err(Error::LeaderChanged))));
    }
}

/// The sizes of the values in each proposed batch, which is taken out.
fn take_sizes(sent: &Sent) -> Vec<Vec<usize>> {
    let size = |decoded: Result<_, Error>| match decoded {
        Ok((_, command::Command::Put(put))) => put.value.len(),
        _ => panic!("not a put"),
    };
    let commands = |batch: CommandBatch| command::commands(Bytes::from(batch.payload).slice(BATCH_HEADER_BYTES..));
    sent.take().into_iter().map(|batch| commands(batch).map(size).collect()).collect()
}

#[test]
fn a_lost_batch_is_proposed_again_for_those_who_wait() {
    let (batcher, mailbox, sent) = batcher();
    let put = pb::PutRequest { key: "k".into(), value: vec![0; 3].into(), ..Default::default() };
    let (mut stays, gone) = (submit(&batcher, 1), submit(&batcher, 2));
    let terms = Terms { deadline: Some(Instant::now().into_std()), ..Terms::default() };
    let mut late = batcher.submit(0, Kind::Put, 1, None, &put, terms).expect("admitted");
    let presence = Rc::new(Cell::new(false));
    let terms = Terms { may_have_gone: Some(presence.clone()), ..Terms::default() };
    let _closed = batcher.submit(0, Kind::Put, 1, None, &put, terms).expect("admitted");
    batcher.seal(true);
    let _younger = submit(&batcher, 4);
    drop(gone);
    presence.set(true);
    let CommandBatch { payload, waiter } = sent.borrow_mut().pop().expect("proposed");
    waiter.hand_back(Bytes::from(payload).slice(BATCH_HEADER_BYTES..));
    batcher.handle_replies(mailbox.pop_replies().expect("told"));
    assert!(matches!((&mut late).now_or_never(), Some(Err(Error::DeadlineExceeded))));
    batcher.seal(true);
    assert_eq!(take_sizes(&sent), [[1], [4]]);
    batcher.handle_replies(replies(1, &[7]));
    assert_eq!(revision((&mut stays).now_or_never()), Some(7));
}

#[test]
fn a_write_whose_client_has_closed_does_not_reach_the_next_leader() {
    let (batcher, _mailbox, sent) = batcher();
    batcher.set_raft_state(RaftState::Leaderless);
    let presence = Rc::new(Cell::new(false));
    let terms = Terms { may_have_gone: Some(presence.clone()), ..Terms::default() };
    let closed = batcher.submit(0, Kind::Put, 1, None, &pb::PutRequest::default(), terms).expect("admitted");
    let _stays = submit(&batcher, 4);
    presence.set(true);
    batcher.set_raft_state(RaftState::Ready);
    assert!(matches!(closed.now_or_never(), Some(Err(Error::DeadlineExceeded))));
    batcher.seal(true);
    assert_eq!(take_sizes(&sent), [[4]]);
}

#[test]
fn each_thread_gets_its_own_part_of_a_lost_entry() {
    let threads = [batcher(), batcher()];
    let (mut entry, mut parts, mut callers) = (Vec::new(), Vec::new(), Vec::new());
    for ((batcher, mailbox, sent), sizes) in threads.iter().zip([[1, 2], [3, 4]]) {
        callers.extend(sizes.map(|size| submit(batcher, size)));
        batcher.seal(true);
        let format_bytes = usize::from(!entry.is_empty());
        entry.extend(&sent.take()[0].payload[BATCH_HEADER_BYTES + format_bytes..]);
        parts.push((ReplyTo { mailbox: mailbox.clone(), batch: 0, clock: None }, sizes.len()));
    }
    Box::new(JoinedReplyTo { parts, guard: Box::new(()) }).hand_back(entry.into());
    let again = threads.each_ref().map(|(batcher, mailbox, sent)| {
        batcher.handle_replies(mailbox.pop_replies().expect("told"));
        batcher.seal(true);
        take_sizes(sent)
    });
    assert_eq!(again, [[[1, 2]], [[3, 4]]]);
}

#[test]
fn a_member_blocked_by_its_disk_keeps_no_caller_waiting() {
    let (batcher, _mailbox, _sent) = batcher();
    let proposed = submit(&batcher, 1);
    batcher.seal(true);
    let queued = submit(&batcher, 1);
    batcher.set_raft_state(RaftState::BlockedByDisk);
    assert!(matches!(proposed.now_or_never(), Some(Err(Error::TimedOut))), "it may be applied");
    assert!(matches!(queued.now_or_never(), Some(Err(Error::NoLeader))));
    assert!(matches!(
        batcher.submit(0, Kind::Put, 1, None, &pb::PutRequest::default(), Terms::default()),
        Err(Error::NoLeader)
    ));
    assert!(!batcher.has_commands());
}

#[test]
fn who_waits_too_long_is_told_and_a_late_answer_is_dropped() {
    let (batcher, _mailbox, _sent) = batcher();
    let begin = Instant::now();
    let (mut proposed, mut waiting) = (submit(&batcher, 1), submit(&batcher, 1));
    batcher.expire(begin + TIMEOUT);
    assert!((&mut waiting).now_or_never().is_none(), "just in time");
    batcher.seal(true);
    batcher.expire(Instant::now() + TIMEOUT * 2);
    assert!(matches!((&mut proposed).now_or_never(), Some(Err(Error::TimedOut))));
    batcher.handle_replies(replies(0, &[2, 3]));
    assert!(matches!((&mut waiting).now_or_never(), Some(Err(Error::TimedOut))));
    let mut never_sealed = submit(&batcher, 1);
    batcher.expire(Instant::now() + TIMEOUT * 2);
    assert!(matches!((&mut never_sealed).now_or_never(), Some(Err(Error::TimedOut))));
    let state = batcher.state.borrow();
    assert_eq!((state.waiting_bytes, state.in_flight.len()), (0, 0));
}

#[test]
fn who_waits_in_vain_for_a_leader_is_told_otherwise_than_who_was_proposed() {
    let (batcher, _mailbox, _sent) = batcher();
    let mut proposed = submit(&batcher, 1);
    batcher.seal(true);
    batcher.set_raft_state(RaftState::Leaderless);
    let mut waiting = submit(&batcher, 1);
    batcher.expire(Instant::now() + TIMEOUT * 2);
    assert!(matches!((&mut proposed).now_or_never(), Some(Err(Error::TimedOut))));
    assert!(matches!((&mut waiting).now_or_never(), Some(Err(Error::DeadlineExceeded))));
}

#[test]
fn who_comes_late_does_not_time_out_with_those_who_came_first() {
    let (batcher, _mailbox, sent) = batcher();
    let mut callers = Vec::new();
    for _ in 0..COMMAND_BATCHES_IN_FLIGHT_MAX {
        callers.push(submit(&batcher, 1));
        batcher.seal(true);
    }
    let mut first = submit(&batcher, 1);
    // Half of the timeout passes without an answer.
    let mut state = batcher.state.borrow_mut();
    state.open.since = state.open.since.map(|since| since - TIMEOUT / 2);
    state.turn = None;
    drop(state);
    let (mut late, mut later) = (submit(&batcher, 1), submit(&batcher, 1));
    assert_eq!(sent.borrow().len(), COMMAND_BATCHES_IN_FLIGHT_MAX);
    batcher.expire(Instant::now() + TIMEOUT * 3 / 4);
    assert!(matches!((&mut first).now_or_never(), Some(Err(Error::TimedOut))));
    assert!((&mut late).now_or_never().is_none() && (&mut later).now_or_never().is_none());
    let state = batcher.state.borrow();
    assert_eq!((state.full.len(), state.open.callers.len()), (0, 2), "they share the next batch");
}

/// Otherwise more and more batches would wait, until every write timed out.
#[test]
fn on_a_slow_disk_batches_are_not_closed_faster_than_they_are_taken() {
    let (batcher, _mailbox, sent) = batcher();
    let (mut callers, mut answered) = (Vec::new(), 0);
    // There are 70 writes in the time of a timeout, and a sync takes a seventh of that time.
    for command in 1..700 {
        let mut state = batcher.state.borrow_mut();
        state.open.since = state.open.since.map(|since| since - TIMEOUT / 70);
        state.turn = None;
        drop(state);
        callers.push(submit(&batcher, 1));
        batcher.seal(true);
        if command % 10 == 0 {
            let count = counts(&sent)[answered];
            batcher.handle_replies(replies(answered as u64, &vec![2; count]));
            answered += 1;
        }
    }
    assert_eq!(batcher.state.borrow().full.len(), 0);
}

#[tokio::test]
async fn a_client_with_time_waits_behind_large_writes() {
    let (batcher, _mailbox, _sent) = batcher();
    assert!(!batcher.delays(|| None));
    let _callers: Vec<_> = (0..FULL_BATCHES_WANTED + 2).map(|_| submit(&batcher, 1 << 20)).collect();
    assert_eq!([None, Some(2 * TIMEOUT), Some(TIMEOUT)].map(|left| batcher.delays(|| left)), [true, true, false]);
    assert!(batcher.wait_for_room(None).now_or_never().is_none());
    batcher.expire(Instant::now() + 2 * TIMEOUT);
    assert!(batcher.wait_for_room(None).now_or_never().is_some());
}

#[test]
fn too_many_waiting_bytes_are_refused() {
    let batcher = Batcher::new(Mailbox::new(1 << 20), TIMEOUT, Box::new(|_| {})).within(Budget::new(8 << 20));
    let mut callers = Vec::new();
    let put = pb::PutRequest { key: "k".into(), value: Bytes::from(vec![0; 1 << 20]), ..Default::default() };
    let refused = loop {
        match batcher.submit(0, Kind::Put, 1, None, &put, Terms::default()) {
            Ok(caller) => callers.push(caller),
            Err(error) => break error,
        }
        assert!(callers.len() < 200);
    };
    assert_eq!(refused, Error::TooManyRequests);
    let revoke = pb::LeaseRevokeRequest { id: 1 };
    let refused = batcher.submit(0, Kind::LeaseRevoke, 0, None, &revoke, Terms::default()).err();
    assert_eq!(refused, Some(Error::TooManyRequests), "no better than the others");
}

#[test]
fn revokes_are_taken_when_others_are_refused_if_the_member_says_so_but_not_for_ever() {
    let memory = Budget::new(8 << 20);
    let batcher =
        Batcher::new(Mailbox::new(1 << 20), TIMEOUT, Box::new(|_| {})).within(memory.clone()).with_revokes_first(true);
    let mut callers = Vec::new();
    let put = pb::PutRequest { key: "k".into(), value: Bytes::from(vec![0; 1 << 20]), ..Default::default() };
    while let Ok(caller) = batcher.submit(0, Kind::Put, 1, None, &put, Terms::default()) {
        callers.push(caller);
        assert!(callers.len() < 200);
    }
    let revoke = pb::LeaseRevokeRequest { id: 1 };
    let first = batcher.submit(0, Kind::LeaseRevoke, 0, None, &revoke, Terms::default());
    assert!(first.is_ok(), "a revoke passes");
    assert!(batcher.submit(0, Kind::Put, 1, None, &put, Terms::default()).is_err(), "nothing else does");
    let mut of_other_thread = memory.share();
    of_other_thread.grow_unchecked(8 << 20);
    assert!(batcher.submit(0, Kind::LeaseRevoke, 0, None, &revoke, Terms::default()).is_err(), "bounded as well");
}

#[test]
fn distant_batches_follow_each_other_while_answers_are_on_time() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime");
    runtime.block_on(tokio::task::LocalSet::new().run_until(async {
        let (batcher, _mailbox, sent) = batcher();
        batcher.set_distance(Duration::from_secs(3));
        let running = batcher.clone();
        tokio::task::spawn_local(async move { running.run().await });
        let mut callers = Vec::new();
        for proposed in 1..=5 {
            callers.push(submit(&batcher, 1));
            let is_sent = async {
                while sent.borrow().len() < proposed {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            };
            tokio::time::timeout(TIMEOUT, is_sent).await.expect("it does not wait for an answer");
        }
        // The first batch is overdue, as on a narrow link.
        batcher.set_distance(Duration::from_millis(10));
        callers.push(submit(&batcher, 1));
        tokio::time::sleep(Duration::from_millis(20)).await;
        assert_eq!(counts(&sent), [1; 5]);
    }));
}
