//! Shared code of the macro benchmarks. The micro benchmarks are in `micro/`.
//!
//! `generate` builds remote-write bodies from a fixed seed, `send` replays them, and `beside`
//! replays them under query load. `process` starts servers and reads their CPU time and memory,
//! `targets` serves mock scrape targets, and `report`
//! prints results beside their limits. Nothing here is part of the product.

pub mod beside;
pub mod generate;
pub mod process;
pub mod queries;
pub mod report;
pub mod send;
pub mod targets;
