//! Tests of the protocol state machine.

use keycore_wire::frame::{self, MAX_FRAME};
use keycore_wire::{
    ClusterState, Done, HelloReply, Limits, Ping, Position, Refusal, RefusalCode, Reply, Request,
    Resume, Secret, SessionToken, VERSION_WITH_POSITIONS, decode_reply,
};
use proptest::prelude::{
    Just, ProptestConfig, Strategy, any, prop, prop_assert, prop_assert_eq, proptest,
};

use super::{Event, ProtocolError, SendError, Session, encode};
use crate::last_seen::Order;

const LIMITS: Limits = Limits { max_frame: 60_000, max_in_flight: 8 };

fn hello(limits: Limits) -> Reply {
    Reply::Hello(HelloReply {
        version: VERSION_WITH_POSITIONS,
        cluster: None,
        state: ClusterState::Active,
        replica: 0,
        limits,
    })
}

fn encode_frame(id: u32, result: &Result<Reply, Refusal>, position: Option<Position>) -> Vec<u8> {
    let mut bytes = Vec::new();
    frame::append::<()>(&mut bytes, id, |out| {
        Reply::encode(result, out);
        if let Some(position) = position {
            position.append_to(out);
        }
        Ok(())
    })
    .unwrap();
    bytes
}

fn reply(id: u32, result: &Result<Reply, Refusal>) -> Vec<u8> {
    encode_frame(id, result, Some(Position::default()))
}

fn hello_reply(id: u32, result: &Result<Reply, Refusal>) -> Vec<u8> {
    encode_frame(id, result, None)
}

/// Takes the bytes that the session wants to send; returns the ids of the requests in them.
fn written(session: &mut Session<usize>) -> Vec<u32> {
    let mut ids = Vec::new();
    let bytes = session.unwritten().to_vec();
    let mut rest = bytes.as_slice();
    while let Some((frame, frame_len)) = frame::split(rest, MAX_FRAME).unwrap() {
        let is_hello = session.limits.is_none();
        let body = if is_hello { frame.body } else { Position::split(frame.body).unwrap().0 };
        Request::decode(body).unwrap();
        ids.push(frame.id);
        rest = &rest[frame_len..];
    }
    assert!(rest.is_empty());
    session.advance_write(bytes.len());
    ids
}

/// Feeds received bytes to the session, and returns the tag and length of each reply.
fn feed(
    session: &mut Session<usize>,
    mut bytes: &[u8],
) -> Result<Vec<(usize, usize)>, ProtocolError> {
    let mut replies = Vec::new();
    loop {
        while let Some(event) = session.next_event()? {
            if let Event::Reply { tag, body } = event {
                replies.push((tag, body.len()));
            }
        }
        if bytes.is_empty() {
            return Ok(replies);
        }
        let space = session.read_buffer();
        let length = bytes.len().min(space.len());
        assert!(length > 0, "no space to read into");
        space[..length].copy_from_slice(&bytes[..length]);
        session.advance_read(length);
        bytes = &bytes[length..];
    }
}

fn established(limits: Limits) -> Session<usize> {
    let mut session = Session::new("test");
    let ids = written(&mut session);
    assert_eq!(ids.len(), 1);
    feed(&mut session, &hello_reply(ids[0], &Ok(hello(limits)))).unwrap();
    session
}

#[test]
fn nothing_but_the_hello_is_sent_before_it_is_answered() {
    let mut session = Session::<usize>::new(&"a long name é".repeat(10));
    assert_eq!(session.request(1, &encode(&Ping), false, Order::Any), Err(SendError::Full));
    let bytes = session.unwritten().to_vec();
    let (frame, _) = frame::split(&bytes, frame::MAX_HELLO_FRAME).unwrap().unwrap();
    let Request::Hello(hello) = Request::decode(frame.body).unwrap() else { panic!() };
    assert!(hello.client.len() <= 64 && hello.client.starts_with("a long name"));
    assert_eq!((hello.min_version, hello.max_version), (2, 2));
    assert!(!session.has_capacity());
}

#[test]
fn respects_the_engine_limits() {
    let mut session = established(LIMITS);
    for tag in 0..6 {
        assert_eq!(session.request(tag, &encode(&Ping), false, Order::Any), Ok(()), "{tag}");
    }
    assert_eq!(session.request(6, &encode(&Ping), false, Order::Any), Err(SendError::Full));
    session.internal_request(7, &Ping).unwrap();
    session.resume(&Resume { token: SessionToken(Secret::new(vec![1; 32])) }).unwrap();
    assert_eq!(session.internal_request(9, &Ping), Err(SendError::Full));
    let too_long = vec![0; 59_993 - Position::LEN];
    assert_eq!(
        session.request(6, &too_long, false, Order::Any),
        Err(SendError::TooLong { length: 60_001, limit: 60_000 })
    );

    let ids = written(&mut session);
    assert_eq!(feed(&mut session, &reply(ids[3], &Ok(Reply::Done(Done)))), Ok(vec![(3, 2 - 1)]));
    assert_eq!(session.in_flight(), 7);
    let mut unanswered = session.into_pending();
    unanswered.sort_unstable();
    assert_eq!(unanswered, [0, 1, 2, 4, 5, 7], "a login has no tag");
}

#[test]
fn an_engine_that_announces_absurd_limits_is_still_usable_and_bounded() {
    let mut session = established(Limits { max_frame: 0, max_in_flight: 0 });
    session.request(1, &encode(&Ping), false, Order::Any).unwrap();
    assert_eq!(session.request(2, &encode(&Ping), false, Order::Any), Err(SendError::Full));

    let mut session = established(Limits { max_frame: u32::MAX, max_in_flight: u16::MAX });
    let body = vec![0; MAX_FRAME - 8 - Position::LEN];
    let accepted =
        (0..100).take_while(|&tag| session.request(tag, &body, false, Order::Any).is_ok()).count();
    assert_eq!(accepted, 8, "at most 1 MiB is buffered");
    assert!(matches!(
        session.request(9, &vec![0; MAX_FRAME], false, Order::Any),
        Err(SendError::TooLong { .. })
    ));
}

#[test]
fn duplicate_reply_does_not_match_the_next_request() {
    let mut session = established(LIMITS);
    session.request(1, &encode(&Ping), false, Order::Any).unwrap();
    let first = written(&mut session)[0];
    let response = reply(first, &Ok(Reply::Done(Done)));
    assert_eq!(feed(&mut session, &response).unwrap().len(), 1);
    session.request(2, &encode(&Ping), false, Order::Any).unwrap();
    assert_eq!(feed(&mut session, &response), Err(ProtocolError::UnknownRequest(first)));
}

#[test]
fn invalid_hello_replies_are_reported() {
    let response = |encode_reply: &dyn Fn(u32) -> Vec<u8>| {
        let mut session = Session::<usize>::new("test");
        let id = written(&mut session)[0];
        feed(&mut session, &encode_reply(id)).unwrap_err()
    };
    let refused = |code| response(&|id| hello_reply(id, &Err(Refusal::new(code, "why"))));
    assert_eq!(refused(RefusalCode::HelloExpected).to_string(), "it refused the hello: why");
    assert_eq!(
        refused(RefusalCode::UnsupportedVersion).to_string(),
        "it is from an incompatible release (why); upgrade the older program"
    );
    assert_eq!(
        response(&|id| hello_reply(id, &Ok(Reply::Done(Done)))),
        ProtocolError::Undecodable("Hello")
    );
    assert!(matches!(
        response(&|id| hello_reply(id + 1, &Ok(hello(LIMITS)))),
        ProtocolError::UnknownRequest(_)
    ));
    let long = response(&|_| vec![0, 0, 2, 0]);
    assert!(
        matches!(long, ProtocolError::Frame(_)),
        "before the hello, 512 bytes are the limit: {long}"
    );
    let Reply::Hello(other) = hello(LIMITS) else { panic!() };
    for version in [1, 9] {
        let other = HelloReply { version, ..other.clone() };
        assert_eq!(
            response(&|id| hello_reply(id, &Ok(Reply::Hello(other.clone())))),
            ProtocolError::Version(version)
        );
    }
}

#[test]
fn login_replies_are_distinguished_from_other_replies() {
    let mut session = established(LIMITS);
    session.resume(&Resume { token: SessionToken(Secret::new(vec![1; 32])) }).unwrap();
    let id = written(&mut session)[0];
    let bytes = reply(id, &Err(Refusal::new(RefusalCode::SessionEnded, "gone")));
    session.read_buffer()[..bytes.len()].copy_from_slice(&bytes);
    session.advance_read(bytes.len());
    let Ok(Some(Event::LoginRefused(refusal))) = session.next_event() else { panic!() };
    assert_eq!(refusal.code, RefusalCode::SessionEnded);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    /// Each reply reaches its request exactly once, regardless of chunking and order.
    #[test]
    fn chunks_and_order_do_not_matter(
        lengths in prop::collection::vec(0_usize..30_000, 1..6),
        order in Just((0..6_usize).collect::<Vec<_>>()).prop_shuffle(),
        chunk_sizes in prop::collection::vec(1_usize..20_000, 1..40),
    ) {
        let mut session = established(LIMITS);
        for tag in 0..lengths.len() {
            session.request(tag, &encode(&Ping), false, Order::Any).unwrap();
        }
        let ids = written(&mut session);
        let mut bytes = Vec::new();
        let order: Vec<_> = order.into_iter().filter(|&index| index < lengths.len()).collect();
        for &index in &order {
            frame::append::<()>(&mut bytes, ids[index], |out| {
                out.resize(out.len() + 1 + lengths[index] + Position::LEN, 0);
                Ok(())
            }).unwrap();
        }
        let mut replies = Vec::new();
        let mut chunk_sizes = chunk_sizes.iter().cycle();
        let mut rest = bytes.as_slice();
        while !rest.is_empty() {
            let (chunk, later) = rest.split_at(rest.len().min(*chunk_sizes.next().unwrap()));
            replies.extend(feed(&mut session, chunk).unwrap());
            rest = later;
        }
        let expected: Vec<_> = order.iter().map(|&index| (index, 1 + lengths[index])).collect();
        prop_assert_eq!(replies, expected);
        prop_assert_eq!(session.in_flight(), 0);
    }

    /// Arbitrary input causes neither a panic nor unbounded memory use.
    #[test]
    fn arbitrary_input_does_not_panic(
        noise in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..200), 0..20),
    ) {
        let mut session = established(LIMITS);
        session.request(1, &encode(&Ping), false, Order::Any).unwrap();
        for chunk in noise {
            if feed(&mut session, &chunk).is_err() {
                break;
            }
        }
        prop_assert!(session.read_buffer().len() <= MAX_FRAME);
    }
}

#[test]
fn a_reply_can_be_decoded_by_the_operation_it_belongs_to() {
    let mut session = established(LIMITS);
    session.request(1, &encode(&Ping), false, Order::Any).unwrap();
    let id = written(&mut session)[0];
    let bytes = reply(id, &Ok(Reply::Done(Done)));
    session.read_buffer()[..bytes.len()].copy_from_slice(&bytes);
    session.advance_read(bytes.len());
    let Ok(Some(Event::Reply { tag: 1, body })) = session.next_event() else { panic!() };
    assert_eq!(decode_reply::<Ping>(body), Ok(Done));
}
