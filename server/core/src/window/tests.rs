//! Windows and their memory, on a paused clock.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use futures_util::future::join_all;

use super::*;

fn run(test: impl Future<Output = ()>) {
    crate::threads::simulate(|| Box::pin(sleep(Duration::from_millis(1))));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    tokio::task::LocalSet::new().block_on(&runtime.expect("a runtime"), test);
}

/// Ten pieces, each of which holds `read`, and adds to it the bytes that are read.
fn message(read: &Arc<AtomicUsize>) -> LongMessage {
    let piece = |number: usize| {
        let read = read.clone();
        Piece::stored(PIECE_BYTES - number, move |range| {
            read.fetch_add(range.len(), Relaxed);
            Ok(range.map(|byte| ((byte + number) % 251) as u8).collect())
        })
    };
    (0..10).map(piece).collect::<LongMessage>().into_field(1)
}

/// Takes a frame after each `pause`.
async fn rest_of(window: &Window, pause: Duration) -> Result<Vec<u8>, Error> {
    let mut bytes = Vec::new();
    while window.bytes_left() > 0 {
        bytes.extend_from_slice(&window.next(16_000).await?);
        if !pause.is_zero() {
            sleep(pause).await;
        }
    }
    Ok(bytes)
}

#[test]
fn stalled_clients_delay_nobody_and_lose_nothing() {
    run(async {
        let (memory, message) = (Arc::new(ResponseMemory::new(4 << 20)), message(&Arc::default()));
        let expected = message.read_blocking().expect("read");
        let mut stalled = Vec::new();
        for _ in 0..12 {
            let (window, begun) = (Window::open(message.clone(), &memory, None), Instant::now());
            let first = [window.next(77).await.expect("its tag"), window.next(77).await.expect("data")].concat();
            assert!(begun.elapsed() < Duration::from_millis(10) && memory.read_ahead().weight() <= 1 << 20);
            stalled.push((first, window));
        }
        join_all(stalled.into_iter().zip(0..).map(async |((first, window), number)| {
            let rest = rest_of(&window, Duration::from_millis(number * number * 10)).await.expect("the rest");
            assert!([first, rest].concat() == expected);
        }))
        .await;
        sleep(Duration::from_millis(1)).await;
        assert_eq!((memory.used(), memory.read_ahead().weight()), (0, 0));
    });
}

#[test]
fn a_window_follows_the_speed_of_its_client() {
    run(async {
        let (memory, read) = (Arc::new(ResponseMemory::new(1 << 30)), Arc::default());
        let fast = rest_of(&Window::open(message(&read), &memory, None), Duration::ZERO).await.expect("read");
        assert!(read.swap(0, Relaxed) < fast.len(), "nothing is read twice");
        let window = Window::open(message(&read), &memory, None);
        let most_held = async {
            sleep(Duration::from_secs(3)).await;
            let mut most = 0;
            while window.bytes_left() > 0 {
                most = memory.read_ahead().weight().max(most);
                sleep(Duration::from_millis(100)).await;
            }
            most
        };
        let (slow, most_held) = tokio::join!(rest_of(&window, Duration::from_secs(1)), most_held);
        assert!(slow == Ok(fast) && most_held <= 4 * AHEAD_BYTES_MIN, "{most_held}");
        assert!(read.load(Relaxed) <= (10 + PIECES_AHEAD) * PIECE_BYTES);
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
            message.push(Piece::stored(6, move |_| result.clone()));
            let window = Window::open(message, &Arc::default(), None);
            assert!(rest_of(&window, Duration::ZERO).await.is_err() && window.bytes_left() > 0);
        }
    });
}

#[test]
fn a_stream_that_waits_for_the_member_has_not_stalled() {
    struct Stuck;
    impl crate::response::PieceReader for Stuck {
        fn read(self: Arc<Self>, _: Piece, _: std::ops::Range<usize>, _: bool) -> PieceRead {
            Box::pin(std::future::pending())
        }
    }
    run(async {
        let (message, sink) = (LongMessage { reader: Some(Arc::new(Stuck)), ..message(&Arc::default()) }, Sink::new(1));
        let (events, before) = (Window::open(message, &Arc::default(), Some(sink.clone())), sink.progress());
        assert!(events.take(1).is_pending());
        sleep(2 * STALL_TIME_MAX).await;
        assert!(sink.progress() != before && events.error().is_none());
    });
}
