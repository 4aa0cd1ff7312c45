//! The streams on which only one side sends (RFC 9114, section 6.2).

use std::future::poll_fn;
use std::rc::Rc;

use super::Shared;
use super::error::{Code, Error};
use super::frames::{self, Reader, Writer, bytes_of, numbers};
use crate::http::body::StallTimer;
use crate::peers::abuse::Abuse;
use crate::quic::RecvStream;

/// The types of streams. The last two are QPACK's.
const CONTROL: u64 = 0;
const PUSH: u64 = 1;
const ENCODER: u64 = 2;
const DECODER: u64 = 3;

const MAX_FIELD_SECTION_SIZE: u64 = 6;

/// The longest `SETTINGS` frame. Those of browsers have some 30 bytes.
const LONGEST_SETTINGS: usize = 4096;

const CLOSED: Error = Error::Connection(Code::ClosedCriticalStream, "a critical stream was closed");

/// Opens the proxy's control stream, and sends its settings.
pub(super) async fn open(shared: &Shared) -> Result<Writer, Error> {
    let refused = Error::Connection(Code::Protocol, "the client allows no control stream");
    let stream = shared.quic.open_one_way().ok_or(refused)?;
    let mut control =
        Writer { stream, stall: StallTimer::new(shared.client.forwarder.timeouts.header) };
    control.write([bytes_of(&[CONTROL]).into()]).await?;
    let settings = bytes_of(&[MAX_FIELD_SECTION_SIZE, shared.header_bytes() as u64]);
    control.frame(frames::SETTINGS, settings.into()).await?;
    // A client that has paused a download may have no room for a `GOAWAY` for as long.
    control.stall = StallTimer::new(shared.client.forwarder.stream_stall);
    Ok(control)
}

/// Reads a stream of the client's, and ends the connection if it breaks the rules.
pub(super) async fn read(shared: Rc<Shared>, stream: RecvStream) {
    let mut frames = Reader::new(stream);
    // A stream may end before it says what it is.
    let kind = poll_fn(|cx| frames.poll_numbers(cx)).await.ok().flatten();
    let outcome = match kind {
        Some([kind @ (CONTROL | ENCODER | DECODER)]) if !shared.has_stream(kind) => match kind {
            CONTROL => read_control(&shared, &mut frames).await,
            // Without dynamic tables these streams say nothing that matters.
            _ => frames.discard().await,
        },
        Some([CONTROL | PUSH | ENCODER | DECODER]) => {
            Err(Error::Connection(Code::StreamCreation, "a stream that the client may not open"))
        }
        _ => {
            shared.wasted(Abuse::IdleFrames);
            return frames.stop(Code::StreamCreation);
        }
    };
    shared.failed(
        &outcome.err().filter(|error| matches!(error, Error::Connection(..))).unwrap_or(CLOSED),
    );
}

async fn read_control(shared: &Shared, frames: &mut Reader) -> Result<(), Error> {
    match poll_fn(|cx| frames.poll_frame(cx)).await? {
        Some(frames::SETTINGS) if frames.left() <= LONGEST_SETTINGS as u64 => {}
        Some(frames::SETTINGS) => {
            return Err(Error::Connection(Code::ExcessiveLoad, "too many settings"));
        }
        Some(_) => {
            return Err(Error::Connection(
                Code::MissingSettings,
                "the first frame is not SETTINGS",
            ));
        }
        None => return Ok(()),
    }
    let settings = poll_fn(|cx| frames.poll_payload(cx, LONGEST_SETTINGS)).await?;
    let mut rest = &settings[..];
    while !rest.is_empty() {
        match numbers(&mut rest) {
            None => return Err(Error::Connection(Code::Frame, "a setting is truncated")),
            Some([0 | 2..=5, _]) => {
                return Err(Error::Connection(Code::Settings, "a setting of HTTP/2"));
            }
            // The others allow what the proxy does not do, or are advice.
            Some(_) => {}
        }
    }
    while let Some(kind) = poll_fn(|cx| frames.poll_frame(cx)).await? {
        // These three are about pushes, of which there are none.
        let is_allowed = matches!(kind, frames::GOAWAY | frames::CANCEL_PUSH | frames::MAX_PUSH_ID);
        if frames::is_known(kind) && !is_allowed {
            return Err(frames::UNEXPECTED);
        }
        shared.wasted(Abuse::IdleFrames);
    }
    Ok(())
}
