//! Wire encoding of model values.
//!
//! Where size and CPU matter (batches of samples, series of a select), the encoding is
//! hand-written: `batch`, `report`, `series` and `histogram`, over the primitives of `encoding`.
//! Everything else is a message of `proto/peer.proto`. Every hand-written encoding begins with a
//! version byte. Decoders do not trust even an authenticated peer: no length is allocated before
//! that many bytes are present, and inconsistent input is [`Malformed`], never a panic.

pub mod batch;
pub mod report;
pub mod series;
pub mod status;

mod encoding;
mod histogram;

pub use encoding::Malformed;
