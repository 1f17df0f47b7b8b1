//! Floods and random frames: nothing panics, and nothing exceeds its bound.

use daymark_test_support::{cases, size};

use super::*;

/// Sends the same bytes until the connection ends with ENHANCE_YOUR_CALM. Returns how often.
fn until_calm(server: &mut Server, times_max: usize, mut bytes: impl FnMut(usize) -> Vec<u8>) -> Option<usize> {
    (0..times_max).find(|number| {
        let said = server.says(&bytes(*number));
        server.out();
        match said {
            Ok(_) => false,
            Err(fault) => {
                assert_eq!(fault.reason, Reason::ENHANCE_YOUR_CALM, "{}", fault.message);
                true
            }
        }
    })
}

#[test]
fn empty_frames() {
    let mut server = Server::new();
    server.says(&post(1)).expect("good");
    let often = until_calm(&mut server, 1 << 20, |_| data(1, b"", false));
    assert_eq!(often, Some(EMPTY_FRAMES_MAX));
    // With data between them, they are harmless.
    let mut server = Server::new();
    server.says(&post(1)).expect("good");
    let often = until_calm(&mut server, 4 * EMPTY_FRAMES_MAX, |number| {
        data(1, if number % 1000 == 0 { b"x" } else { b"" }, false)
    });
    assert_eq!(often, None);
}

#[test]
fn headers_without_end() {
    for piece in [0, 1, 16_384] {
        let mut server = Server::new();
        server.says(&frame(frame::HEADERS, 0, 1, &block(&POST))).expect("good");
        let often = until_calm(&mut server, 1000, |_| frame(frame::CONTINUATION, 0, 1, &vec![0; piece]));
        assert!(often.is_some_and(|often| often <= HEADER_BLOCK_FRAMES_MAX), "{piece}: {often:?}");
    }
}

#[test]
fn few_bytes_that_decode_to_large_headers() {
    let mut server = Server::new();
    // A name of 3900 bytes, which each of the further fields repeats with two.
    let first = [&b"\x40\x7f\xbd\x1d"[..], &[b'n'; 3900], b"\0"].concat();
    let fields = [&block(&POST)[..], &first, &b"\x7e\0".repeat(5000)].concat();
    let fault = server.says(&frame(frame::HEADERS, frame::END_HEADERS, 1, &fields)).expect_err("too much");
    assert_eq!(fault.reason, Reason::ENHANCE_YOUR_CALM, "{}", fault.message);
}

#[test]
fn settings_without_end() {
    let mut server = Server::new();
    let mut often =
        |times_max| until_calm(&mut server, times_max, |_| setting(frame::SETTINGS_INITIAL_WINDOW_SIZE, 65_535));
    assert_eq!(often(1 << 20), Some(SETTINGS_FRAMES_MAX - 1));
    let mut server = Server::new();
    for second in 1..100 {
        server.second = second;
        let often = until_calm(&mut server, 900, |_| setting(frame::SETTINGS_INITIAL_WINDOW_SIZE, 65_535));
        assert_eq!(often, None, "a connection may live for months");
    }
}

#[test]
fn windows_that_grow_without_end() {
    const STREAMS: u32 = 10_000;
    let mut server = Server::with_streams(STREAMS as usize);
    (0..STREAMS).for_each(|number| assert_eq!(server.says(&post(2 * number + 1)).map(|seen| seen.len()), Ok(1)));
    let mut window = 65_535;
    let mut larger = move || {
        window += 1;
        setting(frame::SETTINGS_INITIAL_WINDOW_SIZE, window)
    };
    let often = WINDOW_UPDATES_MAX / STREAMS as usize;
    for second in 1..4 {
        server.second = second;
        assert_eq!(until_calm(&mut server, often, |_| larger()), None);
    }
    assert_eq!(until_calm(&mut server, 1, |_| larger()), Some(0), "too much for one second");
}

#[test]
fn resets_in_one_second_and_over_many() {
    let mut stream = 1;
    let mut cancelled = move || {
        stream += 2;
        [post(stream), frame(frame::RST_STREAM, 0, stream, &[0, 0, 0, 8])].concat()
    };
    let mut server = Server::new();
    assert_eq!(until_calm(&mut server, 1 << 20, |_| cancelled()), Some(CANCELLED_STREAMS_MAX));
    let mut server = Server::new();
    for second in 0..5 {
        server.second = second;
        assert_eq!(until_calm(&mut server, CANCELLED_STREAMS_MAX, |_| cancelled()), None);
        assert!(server.streams.open.is_empty());
    }
    // The server was held up, and reads at once what arrived in three seconds.
    let mut server = Server::begun_in(1000, 100);
    server.second += 3;
    assert_eq!(until_calm(&mut server, 1 << 20, |_| cancelled()), Some(3 * CANCELLED_STREAMS_MAX));
    let mut server = Server::begun_in(1000, 100);
    let often = until_calm(&mut server, 1 << 20, |_| cancelled());
    assert_eq!(often, Some(CANCELLED_STREAMS_MAX), "a new connection was not held up");
}

#[test]
fn cancelled_answers_leave_the_send_order() {
    let mut server = Server::new();
    server.says(&[post(1), data(1, b"x", true), window(1, 100_000)].concat()).expect("good");
    // It uses up the connection's window and waits for more.
    server.respond(1, Bytes::from(vec![7; 100_000]), None);
    server.out();
    for number in 1..100_000 {
        let stream = 2 * number + 1;
        server.second = u64::from(number) / 1000;
        server.says(&[post(stream), data(stream, b"x", true)].concat()).expect("good");
        server.respond(stream, Bytes::from_static(b"answer"), None);
        assert_eq!(server.says(&frame(frame::RST_STREAM, 0, stream, &[0, 0, 0, 8])), Ok(vec![Seen::Reset]));
        assert!(server.streams.send_order.len() <= SEND_ORDER_SLACK + 5, "{} in line", server.streams.send_order.len());
        server.out();
    }
    server.says(&window(0, 100_000)).expect("good");
    server.out();
    assert!(server.streams.send_order.is_empty() && !server.streams.is_open(1));
}

#[test]
fn all_calls_may_reach_their_deadline_in_one_second() {
    let streams = || (1..30_000).step_by(2);
    let mut server = Server::with_streams(20_000);
    for stream in streams() {
        server.says(&[post(stream), data(stream, b"x", true)].concat()).expect("good");
    }
    server.second = 1;
    for stream in streams() {
        let seen = server.says(&frame(frame::RST_STREAM, 0, stream, &[0, 0, 0, 8]));
        assert_eq!(seen, Ok(vec![Seen::Reset]), "stream {stream}");
    }
}

#[test]
fn resets_that_cross_with_answers_cancel_nothing() {
    let streams = || (1..30_000).step_by(2);
    let mut server = Server::with_streams(20_000);
    for stream in streams() {
        server.says(&[post(stream), data(stream, b"x", true)].concat()).expect("good");
        server.respond(stream, Bytes::new(), None);
        server.out();
    }
    server.second = 1;
    for stream in streams() {
        let seen = server.says(&frame(frame::RST_STREAM, 0, stream, &[0, 0, 0, 8]));
        assert_eq!(seen, Ok(vec![]), "stream {stream}");
    }
}

#[test]
fn streams_that_the_server_has_reset_are_forgotten_in_time() {
    let mut server = Server::new();
    let bad = frame(frame::HEADERS, frame::END_HEADERS, 0, &block(&[("a", "b")]));
    for number in 0..2 * RESET_STREAMS_REMEMBERED_MAX as u32 {
        // Fewer errors in a second than are allowed.
        server.second = u64::from(number) / 1000;
        let mut bad = bad.clone();
        bad[5..9].copy_from_slice(&(2 * number + 1).to_be_bytes());
        assert_eq!(server.says(&bad), Ok(vec![]));
        server.out();
    }
    assert_eq!(server.streams.reset_streams.len(), RESET_STREAMS_REMEMBERED_MAX);
    assert!(server.streams.open.is_empty());
}

/// Mostly valid frames.
fn frames() -> impl Strategy<Value = Vec<u8>> {
    let stream = prop_oneof![4 => (0_u32..20).prop_map(|number| 2 * number + 1), 1 => 0_u32..50, 1 => any::<u32>()];
    let kind = prop_oneof![8 => 0_u8..10, 1 => any::<u8>()];
    let flags = prop_oneof![4 => Just(0_u8), 4 => Just(4), 4 => Just(5), 2 => Just(1), 2 => any::<u8>()];
    let payload = prop_oneof![
        4 => Just(block(&POST)),
        2 => prop::collection::vec(any::<u8>(), 0..40),
        2 => prop::collection::vec(any::<u8>(), 4..=4),
        2 => prop::collection::vec(any::<u8>(), 8..=8),
        1 => (1_u16..7, prop_oneof![Just(0_u32), Just(16_384), Just(70_000), any::<u32>()])
            .prop_map(|(name, value)| [&name.to_be_bytes()[..], &value.to_be_bytes()].concat()),
        1 => prop::collection::vec(any::<u8>(), 16_384..=16_384),
    ];
    (kind, flags, stream, payload).prop_map(|(kind, flags, stream, payload)| frame(kind, flags, stream, &payload))
}

/// What the server does meanwhile with one of its streams.
#[derive(Clone, Debug)]
enum Action {
    Message(usize),
    Head,
    Data(usize, bool),
    Trailers,
    Reset,
    Release,
}

fn action() -> impl Strategy<Value = Action> {
    prop_oneof![
        (0_usize..200_000).prop_map(Action::Message),
        Just(Action::Head),
        (0_usize..100_000, any::<bool>()).prop_map(|(bytes, ends)| Action::Data(bytes, ends)),
        Just(Action::Trailers),
        Just(Action::Reset),
        Just(Action::Release),
    ]
}

fn run(said: &[Vec<u8>], actions: &[(u32, Action)], cut: usize) -> Result<(), ConnectionError> {
    let mut server = Server::with_streams(10);
    let mut actions = actions.iter();
    for bytes in said {
        let mut received = 0;
        for piece in bytes.chunks(cut) {
            for seen in server.says(piece)? {
                if let Seen::Data(_, data, _) = seen {
                    received += data.len();
                }
            }
        }
        if let Some((stream, action)) = actions.next() {
            let (streams, stream) = (&mut server.streams, 2 * stream + 1);
            match action {
                Action::Message(bytes) => streams.send_response(
                    stream,
                    &block(&HEAD),
                    (vec![0; *bytes].into(), None),
                    block(&OK).into(),
                    None,
                ),
                Action::Head => streams.send_head(stream, &block(&[(":status", "200")]), false),
                Action::Data(bytes, ends) => streams.send_data(stream, vec![0; *bytes].into(), *ends),
                Action::Trailers => streams.send_trailers(stream, block(&OK).into()),
                Action::Reset => drop(streams.reset(stream, Reason::INTERNAL_ERROR)),
                Action::Release => streams.release(stream, received),
            }
        }
        // Only whole frames are sent, none larger than allowed.
        for (head, _) in server.out() {
            assert!(head.length <= frame::PAYLOAD_BYTES_LIMIT);
        }
        let streams = &server.streams;
        assert!(streams.open.len() <= 10 && streams.reset_streams.len() <= RESET_STREAMS_REMEMBERED_MAX);
        assert!(streams.send_window <= frame::WINDOW_MAX && streams.send_window >= 0);
        assert_eq!(whole_window(streams), i64::from(CONNECTION_WINDOW_BYTES));
        let order = &streams.send_order;
        assert!(order.iter().all(|stream| order.iter().filter(|other| *other == stream).count() == 1));
        assert!(server.read.len() < FRAME_HEADER_BYTES + frame::PAYLOAD_BYTES_MAX);
    }
    Ok(())
}

proptest! {
    #![proptest_config(cases!(size(200, 2000)))]

    #[test]
    fn random_frames_do_no_harm(
        said in prop::collection::vec(frames(), 0..60),
        actions in prop::collection::vec((0_u32..20, action()), 0..60),
        cut in 1_usize..20_000,
    ) {
        // It may end with an error, but it must end, within its bounds.
        let _ = run(&said, &actions, cut);
    }

    #[test]
    fn random_bytes_do_no_harm(bytes in prop::collection::vec(any::<u8>(), 0..2000)) {
        let mut server = Server::new();
        let _ = server.says(&bytes);
    }

    #[test]
    fn random_header_blocks_do_no_harm(bytes in prop::collection::vec(any::<u8>(), 0..500)) {
        let mut server = Server::new();
        let _ = server.says(&frame(frame::HEADERS, frame::END_HEADERS | frame::END_STREAM, 1, &bytes));
    }
}
