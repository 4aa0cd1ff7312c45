//! Adapts AWS-LC's SHA-256 to the traits that `hmac` needs.

use hmac::digest::array::Array;
use hmac::digest::block_api::{
    Block, BlockSizeUser, Buffer, BufferKindUser, Eager, FixedOutputCore, OutputSizeUser,
    UpdateCore,
};
use hmac::digest::consts::{U32, U64};
use hmac::digest::{HashMarker, Output, buffer_fixed};

buffer_fixed!(
    /// AWS-LC's SHA-256.
    pub(in crate::tls) struct Sha256(Core);
    impl: BaseFixedTraits Default Clone HashMarker;
);

#[derive(Clone, Default)]
pub(in crate::tls) struct Core(keycore_evp::Sha256);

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
        self.0.update(Array::slice_as_flattened(blocks));
    }
}

impl FixedOutputCore for Core {
    fn finalize_fixed_core(&mut self, buffer: &mut Buffer<Self>, out: &mut Output<Self>) {
        self.0.update(buffer.get_data());
        self.0.finish(out.as_mut());
    }
}
