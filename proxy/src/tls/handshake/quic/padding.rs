//! Removes the trailing padding of decrypted QUIC packets.
//!
//! Clients pad handshake datagrams and MTU probes to 1,200 bytes or more. quinn-proto decodes each
//! of these bytes as a frame, which costs as much as the key exchange.

use bytes::BytesMut;
use quinn_proto::VarInt;
use quinn_proto::coding::Codec;

/// Less padding is not worth a pass over the frames.
const MIN_PADDING: usize = 32;

/// Removes the trailing padding of a payload.
pub(super) fn remove(payload: &mut BytesMut) {
    if let Some(length) = unpadded_len(payload) {
        payload.truncate(length);
    }
}

/// Returns the length of a payload up to its first byte of trailing padding. `None` if there is
/// little padding, or a frame that [`skip_frame`] does not know: zeros may also be a frame's data.
fn unpadded_len(payload: &[u8]) -> Option<usize> {
    const ZEROS: [u8; MIN_PADDING] = [0; MIN_PADDING];
    let blocks = payload.rchunks_exact(MIN_PADDING).take_while(|block| **block == ZEROS).count();
    let zeros = Some(blocks * MIN_PADDING).filter(|&zeros| zeros > 0)?;
    let mut rest = payload;
    while rest.len() > zeros {
        skip_frame(&mut rest)?;
    }
    // A packet without any frame would be an error.
    Some(payload.len().min(payload.len() - rest.len() + 1))
}

/// Skips a frame of one of the types that are sent with padding (RFC 9000, section 19).
fn skip_frame(rest: &mut &[u8]) -> Option<()> {
    const RESET_TOKEN_LEN: u64 = 16;
    // Skips a number of integers, and returns the last.
    let integers = |rest: &mut &[u8], count: u64| {
        (0..count).try_fold(0, |_, _| VarInt::decode(rest).ok().map(VarInt::into_inner))
    };
    let data_len = match *rest.split_off_first()? {
        // PADDING, PING and IMMEDIATE_ACK.
        0x00 | 0x01 | 0x1f => 0,
        // ACK, without and with ECN counts.
        kind @ (0x02 | 0x03) => {
            let ranges = integers(rest, 3)?;
            integers(rest, 1 + 2 * ranges + if kind == 0x03 { 3 } else { 0 }).map(|_| 0)?
        }
        // CRYPTO, and STREAM with a length and no offset.
        0x06 | 0x0a | 0x0b => integers(rest, 2)?,
        // STREAM with an offset and a length.
        0x0e | 0x0f => integers(rest, 3)?,
        // NEW_CONNECTION_ID.
        0x18 => {
            integers(rest, 2)?;
            u64::from(*rest.split_off_first()?) + RESET_TOKEN_LEN
        }
        // RETIRE_CONNECTION_ID.
        0x19 => integers(rest, 1).map(|_| 0)?,
        _ => return None,
    };
    rest.split_off(..usize::try_from(data_len).ok()?).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_padding_is_removed() {
        let with_zeros = |start: &[u8], zeros| [start, &vec![0; zeros]].concat();
        for frames in [
            vec![],
            vec![0x01, 0x00, 0x1f],
            vec![0x02, 5, 0, 1, 0, 0, 0],
            vec![0x03, 5, 0, 0, 0, 0, 0, 0],
            with_zeros(&[0x06, 0, 0x41, 0], 256),
            with_zeros(&[0x0b, 4, 0x40, 200], 200),
            with_zeros(&[0x0e, 4, 9, 0x40, 100], 100),
            with_zeros(&[0x19, 0, 0x18, 1, 0, 20], 36),
        ] {
            for padding in 0..200 {
                let payload = with_zeros(&frames, padding);
                let length = unpadded_len(&payload).unwrap_or(payload.len());
                assert!(length >= frames.len().max(padding.min(1)), "{frames:?} {padding}");
                assert!(length <= frames.len() + MIN_PADDING, "{frames:?} {padding}");
            }
        }
        // A STREAM frame without a length, an unknown frame, and truncated frames.
        for start in [&[0x08, 4][..], &[0x30], &[0x06, 0, 0x7f, 0xff], &[0x02, 0, 0, 0xff, 0xff]] {
            assert_eq!(unpadded_len(&with_zeros(start, 1000)), None, "{start:?}");
        }
    }
}
