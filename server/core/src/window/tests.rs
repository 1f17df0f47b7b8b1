//! Windows and their memory, on a paused clock.

use futures_util::FutureExt;
use futures_util::future::join_all;

use super::*;

fn run(test: impl Future<Output = ()>) {
    crate::threads::simulate(|| Box::pin(sleep(Duration::from_millis(1))));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    tokio::task::LocalSet::new().block_on(&runtime.expect("a runtime"), test);
}

/// Ten pieces of 1,000 bytes, each of which holds `pin`.
fn message(pin: &Arc<()>) -> LongMessage {
    let piece = |number: usize| {
        let pin = pin.clone();
        Piece::stored(1000, move || {
            let _pin = &pin;
            Ok((number..number + 1000).map(|byte| byte as u8).collect())
        })
    };
    (0..10).map(piece).collect::<LongMessage>().into_field(1)
}

async fn rest_of(window: &Window, pause: Duration) -> Result<Vec<u8>, Error> {
    let mut bytes = Vec::new();
    while window.bytes_left() > 0 {
        bytes.extend(window.next(300).await?);
        sleep(pause).await;
    }
    Ok(bytes)
}

#[test]
fn stalled_clients_give_way_and_lose_nothing() {
    run(async {
        let (memory, message) = (Arc::new(ResponseMemory::new(4 * 4000)), message(&Arc::default()));
        let expected = message.read_blocking().expect("read");
        let mut stalled = Vec::new();
        for _ in 0..20 {
            let (window, begun) = (Window::open(message.clone(), &memory, None), Instant::now());
            let first = [window.next(77).await.expect("its tag"), window.next(77).await.expect("data")].concat();
            assert!(begun.elapsed() < Duration::from_millis(1100) && memory.windows.used() == 3000);
            stalled.push((first, window));
        }
        join_all(stalled.into_iter().zip(0..).map(async |((first, window), number)| {
            let rest = rest_of(&window, Duration::from_millis(100 * number)).await.expect("the rest");
            assert!([first, rest].concat() == expected && memory.windows.used() <= 4000);
        }))
        .await;
        sleep(Duration::from_millis(1)).await;
        assert_eq!(memory.used(), 0);
    });
}

#[test]
fn a_client_that_stops_or_trickles_loses_its_pin() {
    run(async {
        let (memory, pin) = (Arc::default(), Arc::default());
        let window = Window::open(message(&pin), &memory, None);
        window.next(1).await.expect("a byte");
        sleep(STALL_TIME_MAX - Duration::from_secs(1)).await;
        assert!(Arc::strong_count(&pin) > 1);
        sleep(Duration::from_secs(10)).await;
        assert_eq!((Arc::strong_count(&pin), memory.used()), (1, 0));
        assert_eq!(window.next(1).await, Err(Error::AnswerUnread));
        let (window, begun) = (Window::open(message(&pin), &memory, None), Instant::now());
        assert_eq!(rest_of(&window, STALL_TIME_MAX / 2).await, Err(Error::AnswerUnread));
        assert!(begun.elapsed() >= SEND_TIME_MAX);
    });
}

#[test]
fn a_piece_that_fails_or_has_changed_fails_the_message() {
    run(async {
        for result in [Err(Error::Stopped), Ok(Bytes::from_static(b"short"))] {
            let mut message = message(&Arc::default());
            message.push(Piece::stored(6, move || result.clone()));
            let window = Window::open(message, &Arc::default(), None);
            assert!(rest_of(&window, Duration::ZERO).await.is_err() && window.bytes_left() > 0);
        }
    });
}

#[test]
fn lists_in_the_queue_delay_no_get_and_stall_no_stream() {
    run(async {
        let (memory, sink) = (Arc::new(ResponseMemory::new(1 << 20)), Sink::new(1));
        let _lists = memory.windows.count(1 << 20);
        let get = Window::open(LongMessage { is_quick: true, ..message(&Arc::default()) }, &memory, None);
        assert!(rest_of(&get, Duration::ZERO).await.is_ok());
        let (events, before) = (Window::open(message(&Arc::default()), &memory, Some(sink.clone())), sink.progress());
        assert!(events.take(1).is_pending());
        sleep(Duration::from_secs(2)).await;
        assert_ne!(sink.progress(), before);
    });
}

#[test]
fn a_flood_waits_for_itself() {
    let queue = ResponseMemory::new(400).kept;
    let ask = |store| Box::pin(queue.reserve((store, None), 100));
    let mut held: Vec<_> = std::iter::from_fn(|| ask(1).now_or_never()).collect();
    assert_eq!((held.len(), queue.used(), queue.has_waiters()), (3, 300, false));
    let (mut flood, mut late) = (ask(1), ask(3));
    assert!((&mut flood).now_or_never().is_none());
    let other = ask(2).now_or_never().expect("the last quarter");
    assert!((&mut late).now_or_never().is_none());
    held.pop();
    assert!((&mut flood).now_or_never().is_none() && late.now_or_never().is_some());
    drop((other, held, flood));
    assert_eq!(queue.used(), 0, "a granted request that nobody awaits returns its bytes");
}
