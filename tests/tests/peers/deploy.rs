//! Tests the packaging: the Helm chart, the container image and the Debian package.

use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use model::seam::SystemClock;
use parking_lot::{Condvar, Mutex};
use serde_json::Value;
use testkit::has_test_prerequisites;
use testkit::node::{LaunchOptions, Node, binary_path};
use tests::cluster::{fetch_status, is_healthy_status, poll_healthy, run_cluster_command};
use tests::history::WriterSpec;
use tests::oracle::{Reader, Writer};
use tests::packets::{self, PacketNetwork};
use tests::peer::script_path;
use tests::production::guide;

/// The delay between removing a pod from its service and signalling it to stop. Real clusters use 5
/// s.
const PRE_STOP: Duration = Duration::from_secs(1);
/// The last byte of the first pod's IP address.
const FIRST_HOST_BYTE: u8 = 10;
/// The delay between two writes of a sender.
const WRITE_INTERVAL: Duration = Duration::from_millis(20);
/// The delay between two queries.
const READ_INTERVAL: Duration = Duration::from_millis(100);

fn run_command_and_capture_stdout(command: &mut Command) -> Result<String> {
    let output = command
        .output()
        .with_context(|| format!("running {command:?}"))?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    let stdout = text(&output.stdout);
    let stderr = text(&output.stderr);
    ensure!(output.status.success(), "{stdout}\n{stderr}");
    Ok(stdout)
}

fn helm_chart_file_path(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../deploy/helm")
        .join(file)
}

/// Returns the command that checks and renders the chart, or `None` if Helm or the Python packages
/// are unavailable.
fn build_helm_chart_check_command(args: &[&str]) -> Result<Option<Command>> {
    let requirements = helm_chart_file_path("check/requirements.txt");
    let found =
        run_command_and_capture_stdout(Command::new(script_path("install/tool.sh")).arg("helm"))
            .and_then(|helm| {
                let python = run_command_and_capture_stdout(
                    Command::new(script_path("install/python.sh"))
                        .arg(requirements)
                        .arg("helm"),
                )?;
                Ok((helm, python))
            });

    if !has_test_prerequisites(
        "peers",
        found.as_ref().err().map(|error| format!("{error:#}")),
    ) {
        return Ok(None);
    }

    let (helm, python) = found?;
    let mut command = Command::new(python);
    command
        .arg(helm_chart_file_path("check/check.py"))
        .arg(helm)
        .args(args);
    Ok(Some(command))
}

#[test]
fn the_chart_is_valid_for_kubernetes() -> Result<()> {
    let Some(mut check) =
        build_helm_chart_check_command(&["check", &binary_path().display().to_string()])?
    else {
        return Ok(());
    };
    let output = run_command_and_capture_stdout(&mut check)?;
    ensure!(
        output.contains("upgrades keep secret and certificates"),
        "{output}"
    );
    Ok(())
}

#[test]
fn debian_package_can_be_installed_upgraded_and_removed() -> Result<()> {
    if !has_test_prerequisites("root", packets::missing_network_namespace_prerequisite()) {
        return Ok(());
    }
    let output = run_command_and_capture_stdout(
        Command::new(script_path("release/package-check.sh")).arg(binary_path()),
    )?;
    ensure!(output.ends_with("purged without"), "{output}");
    Ok(())
}

/// The simulated pods of the chart. Each is a process that runs from the image's files in a
/// separate network namespace.
struct Pods {
    dir: PathBuf,
    network: PacketNetwork,
    rendered: Vec<Value>,
    /// The last byte of each pod's IP address. It changes when the pod restarts.
    host_bytes: Vec<u8>,
}

impl Pods {
    /// Builds the image in `dir`, starts the `rendered` pods and waits until they are ready. The
    /// network supports up to `max_pods` pods.
    fn install_chart(
        dir: &Path,
        rendered: Vec<Value>,
        max_pods: usize,
    ) -> Result<(Self, Vec<Node>)> {
        crate::image::build_and_unpack(dir)?;

        let count = rendered.len();
        let host_bytes = (FIRST_HOST_BYTE..).take(count).collect();
        let pods = Self {
            dir: dir.to_owned(),
            network: PacketNetwork::new(max_pods)?,
            rendered,
            host_bytes,
        };
        (0..count).try_for_each(|index| pods.create_pod_files_and_volume(index))?;
        pods.write_hosts_files()?;

        let mut nodes = (0..count)
            .map(|index| pods.start_pod(index))
            .collect::<Result<Vec<_>>>()?;
        for (index, node) in nodes.iter_mut().enumerate() {
            pods.wait_until_ready(index, node)?;
        }
        Ok((pods, nodes))
    }

    fn pod_name(&self, index: usize) -> Result<&str> {
        self.rendered[index]["name"].as_str().context("a name")
    }

    fn pod_dir(&self, index: usize) -> Result<PathBuf> {
        Ok(self.dir.join(self.pod_name(index)?))
    }

    fn pod_ip(&self, index: usize) -> String {
        let (clients, _) = self.network.client_and_peer_addresses(index);
        let net = clients.rsplit_once('.').map_or("", |(net, _)| net);
        format!("{net}.{}", self.host_bytes[index])
    }

    /// Returns the HTTP address at which the service reaches the pod.
    fn http_address(&self, index: usize) -> String {
        format!("{}:9090", self.pod_ip(index))
    }

    /// Creates the files, arguments and volume that the chart and the kubelet provide to a pod.
    fn create_pod_files_and_volume(&self, index: usize) -> Result<()> {
        let dir = self.pod_dir(index)?;
        let pod = &self.rendered[index];
        let files = dir.join("files");
        for (path, text) in pod["files"].as_object().context("files")? {
            let file = files.join(path.trim_start_matches('/'));
            std::fs::create_dir_all(file.parent().context("a directory")?)?;
            std::fs::write(&file, text.as_str().context("a string")?)?;
            std::fs::set_permissions(&file, PermissionsExt::from_mode(0o440))?;
            chown(&file, Some(0), Some(65532))?;
        }

        let args = pod["arguments"].as_array().context("arguments")?;
        let args: Vec<&str> = args.iter().filter_map(Value::as_str).collect();
        std::fs::write(dir.join("arguments"), args.join("\n"))?;

        // Set the ownership and mode that `fsGroup` gives a new volume.
        let volume = dir.join("volume");
        std::fs::create_dir_all(&volume)?;
        chown(&volume, Some(0), Some(65532))?;
        Ok(std::fs::set_permissions(
            &volume,
            PermissionsExt::from_mode(0o2775),
        )?)
    }

    /// Upgrades the Helm release to the newly `rendered` pod specs, which pods pick up when they
    /// restart. The secret and certificates stay the same, as in a real upgrade.
    fn upgrade_release(&mut self, mut rendered: Vec<Value>) -> Result<()> {
        for pod in &mut rendered {
            for (path, text) in pod["files"].as_object_mut().context("files")? {
                if path.starts_with("/etc/isobar/peers/") {
                    *text = self.rendered[0]["files"][path].clone();
                }
            }
        }

        self.rendered = rendered;
        self.host_bytes.extend(
            (FIRST_HOST_BYTE..)
                .take(self.rendered.len())
                .skip(self.host_bytes.len()),
        );
        (0..self.rendered.len()).try_for_each(|index| self.create_pod_files_and_volume(index))?;
        self.write_hosts_files()
    }

    /// Writes each pod's hosts file with the names that the services of the peers would resolve.
    /// The files are rewritten in place, so running pods see the changes.
    fn write_hosts_files(&self) -> Result<()> {
        let mut names = "127.0.0.1 localhost\n".to_owned();
        for index in 0..self.host_bytes.len() {
            let pod = self.pod_name(index)?;
            let ip = self.pod_ip(index);
            names += &match self.rendered[index]["service"].as_str() {
                Some(service) => {
                    let join = service.replace("-peers", "-join");
                    format!("{ip} {pod}.{service} {pod} {service} {join}\n")
                }
                None => format!("{ip} {pod}\n"),
            };
        }
        for index in 0..self.host_bytes.len() {
            std::fs::write(self.pod_dir(index)?.join("hosts"), &names)?;
        }
        Ok(())
    }

    /// Assigns a new IP address to a stopped pod.
    fn change_pod_ip(&mut self, index: usize) -> Result<()> {
        let namespace = self
            .network
            .launch_options(index)
            .wrapper
            .last()
            .context("a namespace")?
            .clone();
        let change = |action: &str, ip: String| {
            run_command_and_capture_stdout(Command::new("ip").args([
                "-n",
                &namespace,
                "addr",
                action,
                &format!("{ip}/24"),
                "dev",
                "eth0",
            ]))
        };
        change("del", self.pod_ip(index))?;
        self.host_bytes[index] += 50;
        change("add", self.pod_ip(index))?;
        self.write_hosts_files()
    }

    fn start_pod(&self, index: usize) -> Result<Node> {
        let dir = self.pod_dir(index)?;
        let mut launch = self.network.launch_options(index);
        // The pod reads its arguments from its directory. The ones that `Node::builder`
        // appends are meant for a local binary and are ignored.
        let image = self.dir.join("image");
        let wrapper_args = [script_path("release/image-run.sh"), image, dir.clone()];
        launch
            .wrapper
            .extend(wrapper_args.map(|arg| arg.display().to_string()));
        Node::builder(&dir.join("volume"))
            .launch(&LaunchOptions {
                listen: None,
                ..launch
            })
            .spawn()
    }

    /// Waits until the pod is ready and checks its probes, as the kubelet does.
    fn wait_until_ready(&self, index: usize, node: &mut Node) -> Result<()> {
        node.wait_until_ready()?;
        node.address = self.http_address(index);
        for probe in ["startup", "liveness", "readiness"] {
            let path = self.rendered[index]["probes"][probe]
                .as_str()
                .context("a path")?;
            let (status, body) = node.http_get(path)?;
            ensure!(
                status == 200,
                "{probe} of {}: {status} {body}",
                self.pod_name(index)?
            );
        }
        Ok(())
    }
}

/// A simulated Kubernetes service that distributes requests over the ready pods.
#[derive(Default)]
struct Service {
    ready_addresses: Mutex<Vec<String>>,
    next: AtomicUsize,
    stopped: AtomicBool,
    woken: Condvar,
}

impl Service {
    fn next_ready_pod_address(&self) -> String {
        let ready = self.ready_addresses.lock();
        ready[self.next.fetch_add(1, Ordering::Relaxed) % ready.len()].clone()
    }

    fn sleep_for(&self, duration: Duration) {
        let mut ready = self.ready_addresses.lock();
        self.woken.wait_for(&mut ready, duration);
    }

    /// Writes through the service until `stopped` is set, and returns the errors.
    fn write_until_stopped(&self, writer: &mut Writer) -> Vec<String> {
        let mut failed = Vec::new();
        while !self.stopped.load(Ordering::Relaxed) {
            let address = self.next_ready_pod_address();
            match writer.retry_or_send_next_write(&address) {
                Ok(reply) if reply.status < 300 => {}
                Ok(reply) => failed.push(format!("{address}: {} {}", reply.status, reply.body)),
                Err(error) => failed.push(format!("{address}: {error:#}")),
            }
            self.sleep_for(WRITE_INTERVAL);
        }
        failed
    }

    /// Queries a writer's series through the service until `stopped` is set, and returns the
    /// errors.
    fn read_until_stopped(&self, reader: &mut Reader, writer_spec: WriterSpec) -> Vec<String> {
        let mut failed = Vec::new();
        while !self.stopped.load(Ordering::Relaxed) {
            let address = self.next_ready_pod_address();
            if let Err(error) = reader.read_count_and_sum(writer_spec, 0, &address) {
                failed.push(format!("{address}: {error:#}"));
            }
            self.sleep_for(READ_INTERVAL);
        }
        failed
    }
}

/// Renders the chart's pods with these `helm template` flags. Returns `None` if Helm is
/// unavailable.
fn render_helm_chart_pod_specs(flags: &[&str]) -> Result<Option<Vec<Value>>> {
    let Some(mut render) = build_helm_chart_check_command(
        &[&["pods", &binary_path().display().to_string()], flags].concat(),
    )?
    else {
        return Ok(None);
    };
    Ok(Some(serde_json::from_str(
        &run_command_and_capture_stdout(&mut render)?,
    )?))
}

#[test]
fn scaling_the_chart_from_three_to_five_pods_and_back_fails_no_request() -> Result<()> {
    if !has_test_prerequisites("root", packets::missing_network_namespace_prerequisite()) {
        return Ok(());
    }
    let scale_out_flags = [
        "--set=replicas=5",
        "--set=extraArgs={--web.enable-admin-api}",
    ];
    let (Some(three), Some(five)) = (
        render_helm_chart_pod_specs(&[])?,
        render_helm_chart_pod_specs(&scale_out_flags)?,
    ) else {
        return Ok(());
    };
    ensure!(
        (three.len(), five.len()) == (3, 5),
        "{} and {} pods",
        three.len(),
        five.len()
    );

    let dir = tempfile::tempdir()?;
    let (mut pods, mut nodes) = Pods::install_chart(dir.path(), three, five.len())?;
    let service = Service::default();
    service
        .ready_addresses
        .lock()
        .extend((0..3).map(|index| pods.http_address(index)));
    nodes[0].wait_for_some("the cluster is healthy", poll_healthy)?;

    let mut writers: Vec<Writer> = (1..4).map(|id| Writer::new(id, 30)).collect();
    let mut reader = Reader::new(0, Arc::new(SystemClock::new()));
    let writer_spec = writers[0].sample_generation_spec();
    let failed = std::thread::scope(|scope| {
        let mut client_threads: Vec<_> = writers
            .iter_mut()
            .map(|writer| scope.spawn(|| service.write_until_stopped(writer)))
            .collect();
        client_threads.push(scope.spawn(|| service.read_until_stopped(&mut reader, writer_spec)));
        let updated = pods
            .upgrade_release(five)
            .and_then(|()| run_rolling_update(&mut pods, &mut nodes, &service));
        let updated = updated.and_then(|()| scale_in_to_three_pods(&mut nodes, &service));
        service.stopped.store(true, Ordering::Relaxed);
        let failed: Vec<String> = client_threads
            .into_iter()
            .flat_map(|thread| thread.join().expect("a client panicked"))
            .collect();
        updated.map(|()| failed)
    })?;

    ensure!(
        failed.is_empty(),
        "{} requests failed: {:#?}",
        failed.len(),
        &failed[..failed.len().min(5)]
    );
    ensure!(
        reader.reads.len() > 20,
        "only {} queries succeeded",
        reader.reads.len()
    );
    let error = run_cluster_command(&nodes[0], &["drain", "isobar-2"])
        .err()
        .context("two nodes cannot hold three replicas")?;
    ensure!(error.to_string().contains("cannot be drained"), "{error}");
    for writer in &writers {
        ensure!(
            writer.acked_write_count() > 100,
            "only {} rounds were sent",
            writer.acked_write_count()
        );
        for node in &nodes {
            writer.check_stored_samples(node)?;
        }
    }
    Ok(())
}

/// Simulates the rolling update of a StatefulSet: starts the missing pods, then replaces the others
/// in reverse order, each after the previous one is ready.
fn run_rolling_update(pods: &mut Pods, nodes: &mut Vec<Node>, service: &Service) -> Result<()> {
    let old_count = nodes.len();
    for index in old_count..pods.rendered.len() {
        nodes.push(pods.start_pod(index)?);
    }
    for (index, node) in nodes.iter_mut().enumerate().skip(old_count) {
        pods.wait_until_ready(index, node)?;
        service
            .ready_addresses
            .lock()
            .push(pods.http_address(index));
    }

    for index in (0..old_count).rev() {
        terminate_pod(nodes.remove(index), service)?;
        pods.change_pod_ip(index)?;
        let mut node = pods.start_pod(index)?;
        pods.wait_until_ready(index, &mut node)?;
        nodes.insert(index, node);
        service
            .ready_addresses
            .lock()
            .push(pods.http_address(index));
    }
    Ok(())
}

fn terminate_pod(node: Node, service: &Service) -> Result<()> {
    service
        .ready_addresses
        .lock()
        .retain(|ready| *ready != node.address);
    service.sleep_for(PRE_STOP);
    let (status, log) = node.stop()?;
    ensure!(
        status.success(),
        "a pod exits with {status}:\n{}",
        log.join("\n")
    );
    Ok(())
}

/// Decommissions two of five pods once they hold replicas. It uses `isobar cluster` commands,
/// because there is no Kubernetes API server.
fn scale_in_to_three_pods(nodes: &mut Vec<Node>, service: &Service) -> Result<()> {
    let is_healthy_with =
        |count| move |node: &Node| Ok(is_healthy_status(&fetch_status(node)?, count).then_some(()));
    nodes[0].wait_for_some("all five are one cluster", is_healthy_with(5))?;
    run_cluster_command(&nodes[0], &["rebalance"])?;
    let members = fetch_status(&nodes[0])?["members"].take();
    ensure!(
        members
            .as_array()
            .context("members")?
            .iter()
            .all(|member| member["replicas"] != 0),
        "{members}"
    );

    let run_on_surplus_pods = |node: &Node, verb| {
        ["isobar-3", "isobar-4"]
            .into_iter()
            .try_for_each(|pod| run_cluster_command(node, &[verb, pod]).map(drop))
    };
    run_on_surplus_pods(&nodes[0], "drain")?;
    nodes
        .drain(3..)
        .try_for_each(|node| terminate_pod(node, service))?;
    run_on_surplus_pods(&nodes[0], "remove")?;
    nodes[0].wait_for_some(
        "the remaining three form a healthy cluster",
        is_healthy_with(3),
    )
}

#[test]
fn the_chart_builds_the_installation_of_the_production_guide() -> Result<()> {
    let binary = binary_path().display().to_string();
    let Some(mut render) = build_helm_chart_check_command(&["pods", &binary])? else {
        return Ok(());
    };
    let dir = tempfile::tempdir()?;
    std::fs::write(
        dir.path().join("values.yaml"),
        guide::code_block("values.yaml")?,
    )?;
    let routing: Value = serde_saphyr::from_str(&guide::code_block("alertmanager.yml")?)?;
    let mut flags = guide::command_flags("in each region")?;
    flags.retain(|flag| flag.starts_with("--values") || flag.starts_with("--set"));
    let rendered = run_command_and_capture_stdout(render.args(flags).current_dir(dir.path()))?;

    let mut roles = Vec::new();
    for pod in serde_json::from_str::<Vec<Value>>(&rendered)? {
        let root = tempfile::tempdir()?;
        let in_pod = |path: &str| root.path().join(path.trim_start_matches('/'));
        for (path, text) in pod["files"].as_object().context("files")? {
            std::fs::create_dir_all(in_pod(path).parent().context("a directory")?)?;
            std::fs::write(in_pod(path), text.as_str().context("a text")?)?;
        }
        let flag = |name: &'static str| {
            let mut arguments = pod["arguments"].as_array().into_iter().flatten();
            arguments
                .find_map(|it| it.as_str()?.strip_prefix(name))
                .context(name)
        };
        roles.push(flag("--role=")?.to_owned());

        let config = in_pod(flag("--config.file=")?);
        let read = |path: &Path| -> Result<Value> {
            Ok(serde_saphyr::from_str(&std::fs::read_to_string(path)?)?)
        };
        let settings = read(&config)?;
        let file = settings["isobar"]["alertmanager_file"]
            .as_str()
            .context("no routing")?;
        assert_eq!(read(&config.with_file_name(file))?, routing);

        let output = Command::new(&binary)
            .args(["check", "config"])
            .arg(config)
            .output()?;
        let text = String::from_utf8([output.stdout, output.stderr].concat())?;
        ensure!(
            output.status.success() && !text.to_lowercase().contains("warning"),
            "{}: {text}",
            pod["name"]
        );
    }
    roles.sort();
    assert_eq!(
        roles.join(" "),
        "query query rule,alert rule,alert scrape scrape store store store"
    );
    Ok(())
}

#[test]
fn scraping_queries_and_alerting_work_in_separate_pods() -> Result<()> {
    if !has_test_prerequisites("root", packets::missing_network_namespace_prerequisite()) {
        return Ok(());
    }

    let dir = tempfile::tempdir()?;
    let values = dir.path().join("values.yaml");
    std::fs::write(
        &values,
        "replicas: 1
scrapers: {enabled: true}
frontends: {enabled: true, replicas: 1}
alerting: {enabled: true, replicas: 1}
region: eu
regions: [{name: eu, endpoints: ['http://isobar-0.isobar-peers:9090']}]
config:
  global: {scrape_interval: 2s, evaluation_interval: 2s}
  rule_files: [rules.yml]
  isobar: {alertmanager_file: alertmanager.yml}
files:
  rules.yml: 'groups: [{name: g, rules: [{alert: Scraped, expr: up}]}]'
  alertmanager.yml: '{route: {receiver: nobody}, receivers: [{name: nobody}]}'
",
    )?;

    let Some(pod_specs) =
        render_helm_chart_pod_specs(&[&format!("--values={}", values.display())])?
    else {
        return Ok(());
    };
    let frontend = pod_specs
        .iter()
        .position(|pod| pod["name"] == "isobar-query-0")
        .context("a frontend")?;
    let (_pods, mut nodes) = Pods::install_chart(dir.path(), pod_specs, 5)?;
    nodes[frontend].wait_for_some(
        "the frontend shows an alert that one pod raised on another pod's scrape",
        |node| {
            let scraper =
                node.get_api_data("/api/v1/targets")?["activeTargets"][0]["node"].to_string();
            let firing = node.query_value("ALERTS{alertname='Scraped', __region__='eu'}", None)?;
            let routed = node.http_get("/api/v2/alerts")?.1.contains("Scraped");
            Ok(firing.filter(|_| routed && scraper.contains("isobar-scrape-")))
        },
    )?;
    Ok(())
}
