//! Writes the messages and services of `peer.proto` into the directory that the only argument
//! names.

fn main() -> anyhow::Result<()> {
    let out = std::env::args()
        .nth(1)
        .expect("usage: proto-generate DIRECTORY");
    let contracts = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
    let files = protox::compile(["peer.proto"], [contracts])?;
    tonic_prost_build::configure()
        .bytes(".")
        .build_transport(false)
        .out_dir(out)
        .compile_fds(files)?;
    Ok(())
}
