//! Brings a new connection of the HTTP/2 library to where an earlier one has stopped.
//!
//! The library can be told nothing of this directly. So it serves a made-up request, of which the
//! client sees nothing:
//!
//! * The request has the number of the client's last stream, so that earlier ones count as closed.
//! * The response uses up what the client has not given back of the first flow control window.
//! * The request's trailers fill the table of the client's header fields.
//!
//! The table of the proxy's own fields begins empty. The client's copy has old entries, but they
//! are numbered after all new ones, and are the first to be dropped (RFC 7541, sections 2.3.3 and
//! 4.4).

use std::future::Future;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use h2::server::{Builder, Connection};
use http::Response;

use super::CONNECTION_WINDOW;
use super::agreed::{FIRST_WINDOW, HEADER_TABLE_SIZE, Terms};
use super::frames::{self, ACK, END_HEADERS, END_STREAM, write_frame};
use super::hpack::TABLE_SIZE;
use super::wire::Wire;
use crate::forward::client_stream::ClientStream;

/// `GET https://a/`, without a change of the table.
const REQUEST: &[u8] = b"\x82\x87\x84\x01\x01a";

static FILLER: [u8; FIRST_WINDOW as usize] = [0; FIRST_WINDOW as usize];

/// Returns a connection that goes on where the last one on `wire` has settled. `None` if the
/// library does not behave as expected.
pub(super) fn resume<IO: ClientStream>(
    builder: &Builder,
    wire: &Wire<IO>,
) -> Option<Connection<Wire<IO>, Bytes>> {
    // Nothing here waits for anything.
    let cx = &mut Context::from_waker(Waker::noop());
    let agreed = wire.agreed();
    let terms = &agreed.terms;
    let opening = opening(terms);
    let ending = ending(terms)?;
    let used = usize::try_from(i64::from(FIRST_WINDOW) - terms.send_window).unwrap_or(0);
    let mut builder = builder.clone();
    builder.initial_connection_window_size(terms.receive_window.try_into().ok()?);
    drop(agreed);

    wire.rehearse(opening);
    let Poll::Ready(Ok(mut connection)) = pin!(builder.handshake(wire.clone())).poll(cx) else {
        return None;
    };
    let Poll::Ready(Some(Ok((request, mut reply)))) = connection.poll_accept(cx) else {
        return None;
    };
    let mut body = reply.send_response(Response::new(()), false).ok()?;
    body.send_data(Bytes::from_static(FILLER.get(..used)?), true).ok()?;
    let mut goes_on = connection.poll_closed(cx).is_pending();
    wire.rehearse(ending);
    goes_on &= connection.poll_closed(cx).is_pending();
    drop((request, reply, body));
    goes_on &= connection.poll_closed(cx).is_pending();
    goes_on &= wire.end_rehearsal() && !connection.has_streams();
    connection.set_target_window_size(CONNECTION_WINDOW);
    goes_on.then_some(connection)
}

/// All up to the head of the request. The response must add nothing to the proxy's table, so that
/// has no room.
fn opening(terms: &Terms) -> Vec<u8> {
    let mut script = frames::PREFACE.to_vec();
    write_frame(frames::SETTINGS, 0, 0, &setting(HEADER_TABLE_SIZE, 0), &mut script);
    write_frame(frames::SETTINGS, ACK, 0, &[], &mut script);
    write_frame(frames::HEADERS, END_HEADERS, terms.last_stream, REQUEST, &mut script);
    script
}

/// The trailers, the client's settings, and what its window has grown by.
fn ending(terms: &Terms) -> Option<Vec<u8>> {
    let mut script = Vec::new();
    let flags = END_HEADERS | END_STREAM;
    write_frame(frames::HEADERS, flags, terms.last_stream, &terms.table.block(), &mut script);
    let mut values = terms.settings;
    values.get_mut(usize::from(HEADER_TABLE_SIZE))?.get_or_insert(TABLE_SIZE.into());
    let settings: Vec<u8> = (0..)
        .zip(values)
        .filter_map(|(number, value)| Some(setting(number, value?)))
        .flatten()
        .collect();
    write_frame(frames::SETTINGS, 0, 0, &settings, &mut script);
    if let Ok(grown @ 1..) = u32::try_from(terms.send_window - i64::from(FIRST_WINDOW)) {
        write_frame(frames::WINDOW_UPDATE, 0, 0, &grown.to_be_bytes(), &mut script);
    }
    Some(script)
}

fn setting(number: u16, value: u32) -> [u8; 6] {
    let [high, low] = number.to_be_bytes();
    let [a, b, c, d] = value.to_be_bytes();
    [high, low, a, b, c, d]
}
