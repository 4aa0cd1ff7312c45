//! Restores the state of a hibernated connection in a new h2 instance.
//!
//! h2 has no API for this, so the new instance serves a synthetic request that the client never
//! sees:
//!
//! * The request uses the client's last stream id, so that earlier streams count as closed.
//! * The response consumes the part of the initial flow control window that the client has not
//!   replenished.
//! * The request's trailers repopulate the HPACK decoder table.
//!
//! The HPACK encoder table starts empty. The client's copy still has old entries, but they are
//! indexed after all new ones and are evicted first (RFC 7541, sections 2.3.3 and 4.4).
//!
//! This relies on undocumented behaviour of h2, which is why `Cargo.toml` pins its version.

use std::future::Future;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use h2::server::{Builder, Connection};
use http::Response;

use super::CONNECTION_WINDOW;
use super::frames::{self, ACK, END_HEADERS, END_STREAM, write_frame};
use super::hpack::TABLE_SIZE;
use super::shared_io::SharedIo;
use super::tracker::{ConnectionState, HEADER_TABLE_SIZE, INITIAL_WINDOW};

/// `GET https://a/`, encoded so that it leaves the dynamic table unchanged.
const REQUEST: &[u8] = b"\x82\x87\x84\x01\x01a";

static FILLER: [u8; INITIAL_WINDOW as usize] = [0; INITIAL_WINDOW as usize];

/// Returns an h2 connection that continues where the previous one on `io` stopped, or `None` if h2
/// does not behave as expected.
pub(super) fn resume(builder: &Builder, io: &SharedIo) -> Option<Connection<SharedIo, Bytes>> {
    // Every step completes in a single poll, so no waker is needed.
    let cx = &mut Context::from_waker(Waker::noop());
    let tracker = io.tracker();
    let state = &tracker.state;
    let first_frames = first_frames(state);
    let credit = u32::try_from(state.receive_window).ok()?;
    let last_frames = last_frames(state)?;
    let used = usize::try_from(i64::from(INITIAL_WINDOW) - state.send_window).unwrap_or(0);
    let mut builder = builder.clone();
    builder.initial_connection_window_size(credit);
    drop(tracker);

    io.start_replay(first_frames);
    let Poll::Ready(Ok(mut connection)) = pin!(builder.handshake(io.clone())).poll(cx) else {
        return None;
    };
    let Poll::Ready(Some(Ok((request, mut reply)))) = connection.poll_accept(cx) else {
        return None;
    };
    let mut body = reply.send_response(Response::new(()), false).ok()?;
    body.send_data(Bytes::from_static(FILLER.get(..used)?), true).ok()?;
    let mut is_healthy = connection.poll_closed(cx).is_pending();
    io.start_replay(last_frames);
    is_healthy &= connection.poll_closed(cx).is_pending();
    drop((request, reply, body));
    is_healthy &= connection.poll_closed(cx).is_pending();
    is_healthy &= io.end_replay() && !connection.has_streams();
    connection.set_target_window_size(CONNECTION_WINDOW);
    is_healthy.then_some(connection)
}

/// Returns the frames up to the request's headers. The table size is set to 0, because the response
/// must not add entries to the encoder table.
fn first_frames(state: &ConnectionState) -> Vec<u8> {
    let mut input = frames::PREFACE.to_vec();
    write_frame(frames::SETTINGS, 0, 0, &setting(HEADER_TABLE_SIZE, 0), &mut input);
    write_frame(frames::SETTINGS, ACK, 0, &[], &mut input);
    write_frame(frames::HEADERS, END_HEADERS, state.last_stream, REQUEST, &mut input);
    input
}

/// Returns the remaining frames: the trailers, the client's settings, and a window update if the
/// send window has grown.
fn last_frames(state: &ConnectionState) -> Option<Vec<u8>> {
    let mut input = Vec::new();
    let flags = END_HEADERS | END_STREAM;
    write_frame(frames::HEADERS, flags, state.last_stream, &state.table.block(), &mut input);
    let mut values = state.settings;
    values.get_mut(usize::from(HEADER_TABLE_SIZE))?.get_or_insert(TABLE_SIZE.into());
    let settings: Vec<u8> = (0..)
        .zip(values)
        .filter_map(|(number, value)| Some(setting(number, value?)))
        .flatten()
        .collect();
    write_frame(frames::SETTINGS, 0, 0, &settings, &mut input);
    if let Ok(grown @ 1..) = u32::try_from(state.send_window - i64::from(INITIAL_WINDOW)) {
        write_frame(frames::WINDOW_UPDATE, 0, 0, &grown.to_be_bytes(), &mut input);
    }
    Some(input)
}

fn setting(number: u16, value: u32) -> [u8; 6] {
    let [high, low] = number.to_be_bytes();
    let [a, b, c, d] = value.to_be_bytes();
    [high, low, a, b, c, d]
}
