//! The gRPC codec of all generated clients and servers. It pads the small messages of commands and logs.
//!
//! `h2` closes a connection whose streams hold too many small, unread DATA frames, long before their flow control windows
//! are full, and hyper has no setting for that limit. A user chooses the size of these messages and whether they are read,
//! and the streams of all stacks share the connections between nodes. With padding, flow control stops the sender first.
//!
//! The padding is an unknown field, which every protobuf decoder skips. Each node that relays a message pads it again, so
//! a client that omits the padding can close only its own connection.

use std::any::Any;
use std::marker::PhantomData;

use bytes::BufMut as _;
use prost::Message;
use prost::encoding::{MAX_TAG, WireType, encode_key, encode_varint};
use tonic::Status;
use tonic::codec::{Codec, EncodeBuf, Encoder};
use tonic_prost::{ProstDecoder, ProstEncoder};

use crate::wire::{ExecInput, ExecOutput, LogUp, LogsResponse};

/// The size of the smallest DATA frame that `h2` does not count as small.
const MIN_FRAME_BYTES: usize = 256;

/// A protobuf codec that encodes `T` and decodes `U`.
#[derive(Debug, Default)]
pub(crate) struct PaddingCodec<T, U>(PhantomData<(T, U)>);

impl<T: Message + Send + 'static, U: Message + Default + Send + 'static> Codec for PaddingCodec<T, U> {
    type Encode = T;
    type Decode = U;
    type Encoder = PaddingEncoder<T>;
    type Decoder = ProstDecoder<U>;

    fn encoder(&mut self) -> Self::Encoder {
        PaddingEncoder(ProstEncoder::default())
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstDecoder::default()
    }
}

/// The encoder of [`PaddingCodec`].
#[derive(Debug)]
pub(crate) struct PaddingEncoder<T>(ProstEncoder<T>);

impl<T: Message + 'static> Encoder for PaddingEncoder<T> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, message: T, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        if is_relayed(&message) {
            pad(message.encoded_len(), buffer);
        }
        self.0.encode(message, buffer)
    }
}

/// Returns whether managers relay `message` between a user and a task, either of which can stop reading.
fn is_relayed(message: &dyn Any) -> bool {
    message.is::<ExecInput>()
        || message.is::<ExecOutput>()
        || message.is::<LogUp>()
        || message.is::<LogsResponse>()
}

/// Writes the field that brings a message of `message_bytes` to at least [`MIN_FRAME_BYTES`], if it is smaller.
fn pad(message_bytes: usize, buffer: &mut EncodeBuf<'_>) {
    let missing_bytes = MIN_FRAME_BYTES.saturating_sub(message_bytes);
    if missing_bytes > 0 {
        encode_key(MAX_TAG, WireType::LengthDelimited, buffer);
        encode_varint(missing_bytes as u64, buffer);
        buffer.put_bytes(0, missing_bytes);
    }
}
