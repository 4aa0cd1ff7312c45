//! Adapts AWS-LC's SHA-256 to the traits that `hmac` needs.

use std::slice;

use hmac::digest::array::Array;
use hmac::digest::block_api::{
    Block, BlockSizeUser, Buffer, BufferKindUser, Eager, FixedOutputCore, OutputSizeUser,
    UpdateCore,
};
use hmac::digest::consts::{U32, U64};
use hmac::digest::{HashMarker, Output, buffer_fixed};
use keycore_evp::Sha256State;

buffer_fixed!(
    /// AWS-LC's SHA-256.
    pub(in crate::tls) struct Sha256(Core);
    impl: BaseFixedTraits Default Clone HashMarker;
);

#[derive(Clone, Default)]
pub(in crate::tls) struct Core {
    state: Sha256State,
    /// The number of bytes in `state`.
    len: u64,
}

impl HashMarker for Core {}

impl BlockSizeUser for Core {
    type BlockSize = U64;
}

impl OutputSizeUser for Core {
    type OutputSize = U32;
}

impl BufferKindUser for Core {
    type BufferKind = Eager;
}

impl UpdateCore for Core {
    fn update_blocks(&mut self, blocks: &[Block<Self>]) {
        self.state.compress(Array::cast_slice_to_core(blocks));
        self.len += size_of_val(blocks) as u64;
    }
}

impl FixedOutputCore for Core {
    fn finalize_fixed_core(&mut self, buffer: &mut Buffer<Self>, out: &mut Output<Self>) {
        let bits = 8 * (self.len + buffer.get_pos() as u64);
        buffer.len64_padding_be(bits, |block| self.state.compress(slice::from_ref(&block.0)));
        self.state.write_to(out.as_mut());
    }
}
