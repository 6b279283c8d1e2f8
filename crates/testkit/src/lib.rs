//! What the tests and benchmarks of all packages share: processes, mock servers, simulations, waiting
//! and random numbers. Nothing here is part of the product, or depends on it.

pub mod bucket;
mod disk_usage;
pub mod http;
pub mod mock_http;
pub mod node;
pub mod power;
mod prerequisites;
mod random;
pub mod simulation;
mod wait;

pub use disk_usage::disk_usage_bytes;
pub use prerequisites::has_test_prerequisites;
pub use random::{Random, seed_offset, vary_seeds};
pub use wait::{HANG_TIMEOUT, Outcome, Wait, eventually, eventually_async};
