//! Unidirectional streams (RFC 9114, section 6.2).

use std::future::poll_fn;
use std::rc::Rc;

use bytes::Bytes;

use super::Shared;
use super::error::{Code, Error};
use super::frames::{self, Reader, Source, Writer, decode_varints, encode_varints};
use crate::forward::http2::hpack::MAX_CONTINUATION_LEN;
use crate::http::body::StallTimer;
use crate::peers::abuse::Abuse;
use crate::quic::RecvStream;

/// The types of streams. The last two are QPACK's.
pub(super) const CONTROL: u64 = 0;
const PUSH: u64 = 1;
pub(super) const ENCODER: u64 = 2;
pub(super) const DECODER: u64 = 3;

const MAX_FIELD_SECTION_SIZE: u64 = 6;

/// The maximum length of a `SETTINGS` frame. Browsers send about 30 bytes.
pub(super) const MAX_SETTINGS_LEN: usize = 4096;

/// The maximum length of a varint.
const MAX_VARINT_LEN: usize = 8;

pub(super) const CLOSED: Error =
    Error::Connection(Code::ClosedCriticalStream, "a critical stream was closed");

/// Opens the proxy's control stream, and sends its settings.
pub(super) async fn open(shared: &Shared) -> Result<Writer, Error> {
    let refused = Error::Connection(Code::Protocol, "the client allows no control stream");
    let stream = shared.quic.open_uni().ok_or(refused)?;
    let mut control = Writer::new(stream, StallTimer::new(shared.client.forwarder.timeouts.header));
    control.write([encode_varints(&[CONTROL]).into(), Bytes::new()]).await?;
    let settings = encode_varints(&[MAX_FIELD_SECTION_SIZE, shared.header_bytes() as u64]);
    control.frame(frames::SETTINGS, &settings).await?;
    // A client that has paused a download may block a `GOAWAY` for just as long.
    control.stall = StallTimer::new(shared.client.forwarder.stream_stall);
    Ok(control)
}

/// Reads a unidirectional stream, and closes the connection on a protocol violation.
pub(super) async fn read(shared: Rc<Shared>, stream: RecvStream) {
    let mut frames = Reader::new(stream);
    // A stream may end before its type arrives.
    let kind = poll_fn(|cx| frames.poll_varints(cx)).await.ok().flatten();
    let outcome = match kind {
        Some([kind @ (CONTROL | ENCODER | DECODER)]) if !shared.mark_opened(kind) => {
            read_critical(kind, &mut frames, || shared.charge(Abuse::NoopFrames)).await
        }
        Some([CONTROL | PUSH | ENCODER | DECODER]) => {
            Err(Error::Connection(Code::StreamCreation, "a stream that the client may not open"))
        }
        _ => {
            shared.charge(Abuse::NoopFrames);
            return frames.set_stop_code(Code::StreamCreation);
        }
    };
    shared.fail(
        &outcome.err().filter(|error| matches!(error, Error::Connection(..))).unwrap_or(CLOSED),
    );
}

/// Reads a control or QPACK stream after its type. Calls `charge` for each frame or instruction
/// that has no effect.
pub(super) async fn read_critical(
    kind: u64,
    stream: &mut Reader<impl Source>,
    charge: impl Fn(),
) -> Result<(), Error> {
    match kind {
        CONTROL => read_control(stream, charge).await,
        ENCODER => read_encoder(stream, charge).await,
        _ => read_decoder(stream, charge).await,
    }
}

async fn read_control(frames: &mut Reader<impl Source>, charge: impl Fn()) -> Result<(), Error> {
    match poll_fn(|cx| frames.poll_frame(cx)).await? {
        Some(frames::SETTINGS) if frames.left() <= MAX_SETTINGS_LEN as u64 => {}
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
    let settings = poll_fn(|cx| frames.poll_payload(cx)).await?;
    let mut rest = &settings[..];
    while !rest.is_empty() {
        match decode_varints(&mut rest) {
            None => return Err(Error::Connection(Code::Frame, "a setting is truncated")),
            Some([0 | 2..=5, _]) => {
                return Err(Error::Connection(Code::Settings, "a reserved HTTP/2 setting"));
            }
            // Other settings are advisory, or enable features that the proxy doesn't use.
            Some(_) => {}
        }
    }
    // The other frames only affect server push, which the proxy doesn't use. They are validated all
    // the same (sections 5.2, 7.2.3 and 7.2.7).
    let mut goaway_id = u64::MAX;
    let mut max_push_id = 0;
    while let Some(kind) = poll_fn(|cx| frames.poll_frame(cx)).await? {
        if matches!(kind, frames::GOAWAY | frames::CANCEL_PUSH | frames::MAX_PUSH_ID) {
            let invalid = |reason| Err(Error::Connection(Code::Id, reason));
            match (kind, read_push_id(frames).await?) {
                (frames::GOAWAY, id) if id <= goaway_id => goaway_id = id,
                (frames::GOAWAY, _) => return invalid("the id in GOAWAY has increased"),
                (frames::MAX_PUSH_ID, id) if id >= max_push_id => max_push_id = id,
                (frames::MAX_PUSH_ID, _) => return invalid("MAX_PUSH_ID has decreased"),
                _ => return invalid("CANCEL_PUSH for a push that was not promised"),
            }
        } else if frames::is_known(kind) {
            return Err(frames::UNEXPECTED);
        }
        charge();
    }
    Ok(())
}

/// Reads a payload that consists of one push id.
async fn read_push_id(frames: &mut Reader<impl Source>) -> Result<u64, Error> {
    const INVALID: Error = Error::Connection(Code::Frame, "a frame must hold exactly one push id");
    frames.payload_len(MAX_VARINT_LEN).map_err(|_| INVALID)?;
    let payload = poll_fn(|cx| frames.poll_payload(cx)).await?;
    let mut rest = &payload[..];
    let [id] = decode_varints(&mut rest).filter(|_| rest.is_empty()).ok_or(INVALID)?;
    Ok(id)
}

/// Reads QPACK's encoder stream. Without a dynamic table, the only valid instruction sets its
/// capacity to 0 (RFC 9204, section 4.3).
async fn read_encoder(stream: &mut Reader<impl Source>, charge: impl Fn()) -> Result<(), Error> {
    const SET_CAPACITY_TO_ZERO: u8 = 0b0010_0000;
    while let Some(instruction) = stream.byte().await? {
        if instruction != SET_CAPACITY_TO_ZERO {
            return Err(Error::Connection(Code::EncoderStream, "there is no dynamic table"));
        }
        charge();
    }
    Ok(())
}

/// Reads QPACK's decoder stream. Without a dynamic table, the only valid instruction is Stream
/// Cancellation (RFC 9204, section 4.4).
async fn read_decoder(stream: &mut Reader<impl Source>, charge: impl Fn()) -> Result<(), Error> {
    const STREAM_CANCELLATION: u8 = 0b01;
    const ID_PREFIX: u8 = 0b0011_1111;
    let invalid = |reason| Err(Error::Connection(Code::DecoderStream, reason));
    while let Some(first) = stream.byte().await? {
        if first >> 6 != STREAM_CANCELLATION {
            return invalid("there is nothing to acknowledge");
        }
        let mut continues = first & ID_PREFIX == ID_PREFIX;
        for _ in 0..MAX_CONTINUATION_LEN {
            continues = continues && stream.byte().await?.ok_or(CLOSED)? & 0x80 != 0;
        }
        if continues {
            return invalid("a stream id is too large");
        }
        charge();
    }
    Ok(())
}
