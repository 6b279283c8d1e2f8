//! Black-box tests of the HTTP interface: they send requests through the whole router, backed by
//! in-memory series and a recording sink, and check status codes, headers and bodies.

#![allow(clippy::unwrap_used, reason = "helpers of tests may panic like tests")]

mod alertmanager;
mod anonymous;
mod connections;
mod endpoints;
mod operate;
mod otlp;
mod paths;
mod query;
mod read;
mod rejections;
mod search;
mod single_sign_on;
mod support;
mod tls;
mod web;
mod write;
mod write_v2;
