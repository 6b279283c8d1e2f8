//! Tests the paths of the container image: Compose services that were written for Prometheus's image
//! work with it, and those for its own layout keep their data and configuration.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use testkit::has_test_prerequisites;
use testkit::node::{LaunchOptions, Node, binary_path};
use tests::packets::{self, PacketNetwork};
use tests::peer::script_path;

const CONFIG_FLAG: &str = "--config.file=/etc/prometheus/prometheus.yml";
const VOLUME_MOUNT: &str = "named /prometheus";
const CONFIG_MOUNT: &str = "mine.yml /etc/prometheus/prometheus.yml ro";

/// The job of the configuration file `mine.yml`, and that of the default configurations.
const MY_JOB: &str = "job_name: mine";
const DEFAULT_JOB: &str = "job_name: isobar";

fn run_script(command: &mut Command) -> Result<String> {
    let output = command.output()?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?}: {stderr}");
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}

/// Builds the image in `dir`, unpacks it into `dir/image`, and returns the path of its archive.
pub(crate) fn build_and_unpack(dir: &Path) -> Result<String> {
    let archive = run_script(
        Command::new(script_path("release/image.sh"))
            .env("GZIP_LEVEL", "1")
            .arg(binary_path())
            .arg(dir),
    )?;
    run_script(
        Command::new(script_path("release/image-run.sh"))
            .args(["unpack", &archive])
            .arg(dir.join("image")),
    )?;
    Ok(archive)
}

/// A Compose service, whose volumes outlive its containers. `scripts/release/image-run.sh` describes the
/// files in `dir`.
struct Service<'a> {
    dir: PathBuf,
    image: &'a Path,
    network: &'a PacketNetwork,
}

impl<'a> Service<'a> {
    fn new(name: &str, image: &'a Path, network: &'a PacketNetwork) -> Result<Self> {
        let dir = image.with_file_name(name);
        std::fs::create_dir_all(dir.join("files"))?;
        std::fs::write(dir.join("hosts"), "127.0.0.1 localhost\n")?;
        std::fs::write(dir.join("mine.yml"), "scrape_configs: [{job_name: mine}]")?;
        Ok(Self {
            dir,
            image,
            network,
        })
    }

    fn spawn(&self, mounts: &[&str], command: &[&str]) -> Result<Node> {
        std::fs::write(self.dir.join("mounts"), mounts.join("\n"))?;
        std::fs::write(self.dir.join("arguments"), command.join("\n"))?;
        let mut wrapper = self.network.launch_options(0).wrapper;
        let words = [
            script_path("release/image-run.sh"),
            self.image.to_owned(),
            self.dir.clone(),
        ];
        wrapper.extend(words.map(|word| word.display().to_string()));
        let options = LaunchOptions {
            wrapper,
            ..LaunchOptions::default()
        };
        Node::builder(&self.dir.join("volume"))
            .launch(&options)
            .spawn()
    }

    /// Runs a container, checks that its configuration has `job`, and returns its log.
    fn run(&self, mounts: &[&str], command: &[&str], job: &str) -> Result<String> {
        let mut node = self.spawn(mounts, command)?;
        node.wait_until_ready()?;
        node.address = self.network.client_and_peer_addresses(0).0;
        let config = node.get_api_data("/api/v1/status/config")?.to_string();
        ensure!(config.contains(job), "{mounts:?} {command:?}: {config}");
        Ok(node.kill_and_take_log()?.join("\n"))
    }

    /// Checks that the container's only data directory is `expected`.
    fn check_data_dir(&self, expected: &str) -> Result<()> {
        let mut found = vec![
            "volume",
            "volume/data",
            "volume/prometheus",
            "named",
            "named/data",
        ];
        found.retain(|dir| self.dir.join(dir).join("NODE").is_file());
        ensure!(found == [expected], "{}: {found:?}", self.dir.display());
        Ok(())
    }
}

#[test]
fn the_image_supports_its_own_paths_and_those_of_prometheus() -> Result<()> {
    if !has_test_prerequisites("root", packets::missing_network_namespace_prerequisite()) {
        return Ok(());
    }
    let dir = tempfile::tempdir()?;
    let image = dir.path().join("image");
    build_and_unpack(dir.path())?;
    let network = PacketNetwork::new(1)?;

    // A command that is added later does not move the data.
    let service = Service::new("no-command", &image, &network)?;
    service.run(&[VOLUME_MOUNT, CONFIG_MOUNT], &[], MY_JOB)?;
    service.run(&[VOLUME_MOUNT], &[CONFIG_FLAG], DEFAULT_JOB)?;
    service.check_data_dir("named")?;

    // Neither does one that is removed.
    let service = Service::new("nobody", &image, &network)?;
    std::fs::write(service.dir.join("user"), "65534:65534")?;
    service.run(&[VOLUME_MOUNT, CONFIG_MOUNT], &[CONFIG_FLAG], MY_JOB)?;
    service.run(&[VOLUME_MOUNT], &[], DEFAULT_JOB)?;
    service.check_data_dir("named/data")?;

    let service = Service::new("relative-path", &image, &network)?;
    let relative_path = ["--storage.tsdb.path", "."];
    service.run(&[VOLUME_MOUNT], &relative_path, DEFAULT_JOB)?;
    std::fs::write(service.dir.join("volume/unrelated.txt"), "")?;
    service.run(&[VOLUME_MOUNT], &relative_path, DEFAULT_JOB)?;
    service.check_data_dir("named")?;

    let service = Service::new("no-volume", &image, &network)?;
    service.run(&[], &["--storage.tsdb.path", "/prometheus"], DEFAULT_JOB)?;
    service.check_data_dir("volume/prometheus")?;

    // A mounted file is used even if it equals the image's. If it vanishes, its saved copy is.
    let service = Service::new("mounted-directory", &image, &network)?;
    let mounts = ["etc /etc/prometheus ro"];
    let log = service.run(&mounts, &[], DEFAULT_JOB)?;
    ensure!(log.contains("config_file=/etc/prometheus/"), "{log}");
    let file = service.dir.join("etc/prometheus.yml");
    std::fs::copy(service.dir.join("mine.yml"), &file)?;
    service.run(&mounts, &[], MY_JOB)?;
    std::fs::remove_file(file)?;
    service.run(&mounts, &[], MY_JOB)?;

    // A read-only volume is the source of an import, and existing files win over a writable one.
    let service = Service::new("own-layout", &image, &network)?;
    let log = service.run(&["named /prometheus ro"], &[], DEFAULT_JOB)?;
    ensure!(log.contains("config_file=built-in"), "{log}");
    let own_config = "scrape_configs: [{job_name: own}]";
    std::fs::write(service.dir.join("volume/prometheus.yml"), own_config)?;
    let log = service.run(&[VOLUME_MOUNT, CONFIG_MOUNT], &[], "job_name: own")?;
    ensure!(
        log.contains("the volume at /prometheus is not used"),
        "{log}"
    );
    service.check_data_dir("volume/data")?;

    let service = Service::new("prometheus-data", &image, &network)?;
    std::fs::create_dir_all(service.dir.join("named/wal"))?;
    let (status, log) = service
        .spawn(&[VOLUME_MOUNT], &[CONFIG_FLAG])?
        .wait_for_exit()?;
    ensure!(!status.success(), "{log:?}");
    log.iter()
        .find(|line| line.ends_with("isobar tsdb import --server=URL /prometheus"))
        .with_context(|| format!("no import command in {log:?}"))?;
    Ok(())
}
