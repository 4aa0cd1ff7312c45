//! Vectored writes, in the form that is cheapest for a socket or for rustls.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::AsyncWrite;

/// The longest copy for which glibc's `memcpy` avoids `rep movsb` by default.
const MAX_PIECE_LEN: usize = 2048;

/// Enough for twice the 64 KiB that rustls accepts in one write.
const MAX_PIECES: usize = 64;

/// Like `poll_write_vectored`, but writes a single slice, the common case, with `send`, which is
/// cheaper than `writev`.
pub(crate) fn poll_write_slices<IO: AsyncWrite>(
    io: Pin<&mut IO>,
    cx: &mut Context<'_>,
    slices: &[IoSlice<'_>],
) -> Poll<io::Result<usize>> {
    match slices {
        [only] => io.poll_write(cx, only),
        _ => io.poll_write_vectored(cx, slices),
    }
}

/// Like [`poll_write_slices`], for a TLS stream. Long slices are passed in pieces, which rustls
/// joins into the same records.
///
/// rustls copies plaintext to just behind a record's header, and large buffers are page-aligned.
/// On AMD Zen 3, `rep movsb` is slower than the encryption if the destination's page offset is a
/// few bytes ahead of the source's.
pub(crate) fn poll_write_plaintext<IO: AsyncWrite>(
    mut io: Pin<&mut IO>,
    cx: &mut Context<'_>,
    slices: &[IoSlice<'_>],
) -> Poll<io::Result<usize>> {
    if slices.iter().all(|slice| slice.len() <= MAX_PIECE_LEN) {
        return poll_write_slices(io, cx, slices);
    }
    // rustls would encrypt up to 64 KiB more for a receiver that is not reading.
    ready!(io.as_mut().poll_flush(cx))?;
    let mut pieces = [IoSlice::new(&[]); MAX_PIECES];
    let mut count = 0;
    for slice in slices {
        for (place, piece) in pieces[count..].iter_mut().zip(slice.chunks(MAX_PIECE_LEN)) {
            *place = IoSlice::new(piece);
            count += 1;
        }
    }
    io.poll_write_vectored(cx, &pieces[..count])
}

/// Appends bytes in pieces, for the reason given at [`poll_write_plaintext`].
pub(crate) fn append(buffer: &mut Vec<u8>, bytes: &[u8]) {
    bytes.chunks(MAX_PIECE_LEN).for_each(|piece| buffer.extend_from_slice(piece));
}

/// Frees a large buffer of small messages, which the allocator would not wipe.
pub(crate) fn wipe(mut buffer: Vec<u8>) {
    buffer.chunks_mut(MAX_PIECE_LEN).for_each(|piece| piece.fill(0));
    std::hint::black_box(&buffer);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Counts the writes of each kind.
    #[derive(Default)]
    struct Counts(u32, u32);

    impl AsyncWrite for Counts {
        fn poll_write(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            bytes: &[u8],
        ) -> Poll<io::Result<usize>> {
            self.0 += 1;
            Poll::Ready(Ok(bytes.len()))
        }

        fn poll_write_vectored(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            slices: &[IoSlice<'_>],
        ) -> Poll<io::Result<usize>> {
            self.1 += 1;
            Poll::Ready(Ok(slices.iter().map(|slice| slice.len()).sum()))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    #[test]
    fn a_single_slice_is_not_written_vectored() {
        let cx = &mut Context::from_waker(std::task::Waker::noop());
        let mut counts = Counts::default();
        for slices in [[b"one".as_slice()].as_slice(), &[b"one", b"two"], &[]] {
            let slices = slices.iter().map(|bytes| IoSlice::new(bytes)).collect::<Vec<_>>();
            let all = slices.iter().map(|slice| slice.len()).sum::<usize>();
            assert!(matches!(
                poll_write_slices(Pin::new(&mut counts), cx, &slices),
                Poll::Ready(Ok(wrote)) if wrote == all
            ));
        }
        assert_eq!((counts.0, counts.1), (1, 2));
    }

    #[test]
    fn plaintext_is_written_in_order_up_to_the_limit_of_pieces() {
        const MAX_LEN: usize = MAX_PIECES * MAX_PIECE_LEN;
        let cx = &mut Context::from_waker(std::task::Waker::noop());
        let bytes: Vec<u8> = (0..2 * MAX_LEN).map(|index| (index % 251) as u8).collect();
        for (lengths, expected) in [
            (&[][..], 0),
            (&[MAX_PIECE_LEN], MAX_PIECE_LEN),
            (&[0, 9, MAX_PIECE_LEN + 1, 0, 2], MAX_PIECE_LEN + 12),
            (&[MAX_LEN + 1], MAX_LEN),
            (&[9, MAX_LEN, 2], 9 + MAX_LEN - MAX_PIECE_LEN),
        ] {
            let mut rest = &bytes[..];
            let slices: Vec<_> =
                lengths.iter().map(|&len| IoSlice::new(rest.split_off(..len).unwrap())).collect();
            let mut output = Vec::new();
            let written = poll_write_plaintext(Pin::new(&mut output), cx, &slices);
            assert_eq!(written.map(Result::unwrap), Poll::Ready(expected), "{lengths:?}");
            assert!(output == bytes[..expected], "{lengths:?}");
        }
    }
}
