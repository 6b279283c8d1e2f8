//! Benchmarks: the parts that the macro run is made of. Micro benchmarks stand in `micro/`.
//!
//! `generate` makes remote-write bodies from a fixed seed, `send` replays them, `beside` does so beside
//! queries, `process` starts servers and reads their CPU time and memory, `http` is the small client of all
//! of them, `options` has their command line options. Nothing here is part of the product.

pub mod beside;
pub mod generate;
pub mod http;
pub mod options;
pub mod process;
pub mod queries;
pub mod send;
