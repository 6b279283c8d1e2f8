//! Alerting faults: nodes are killed or frozen at each step from a rule to its notification,
//! receivers misbehave, and the notifying node has a wrong clock.
//!
//! Steps are detected in the debug log of the process, and are stretched by a slow network between
//! the nodes: a fault injected at the line that begins a step falls within that step.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use testkit::HANG_TIMEOUT;

use super::{
    Fault, clocks, run_workload_for_jittered_duration, run_workload_until_condition,
    wait_for_load_progress,
};
use crate::alerts::PATH;
use crate::proxy::LinkCondition;
use crate::receivers::{Received, ReceiverBehavior, Receivers};
use crate::scenario::Scenario;

/// The delay and the jitter of messages between nodes, which stretch the steps of an evaluation.
const STEP_DELAY_AND_JITTER: (Duration, Duration) =
    (Duration::from_millis(60), Duration::from_millis(30));
/// How long the notifying node has a wrong clock. Several alerts fire and resolve in that time.
const WRONG_CLOCK_MS: u64 = 12_000;

/// A step of the evaluation of a rule group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// The node has claimed the rule group's evaluation for itself and is evaluating the rules.
    Evaluate,
    /// The rule results are being stored, and the alerts passed to the node that sends
    /// notifications.
    Store,
    /// The evaluation has finished, and its completion is being recorded.
    RecordCompletion,
}

impl Step {
    /// Returns the log message that marks the start of this step.
    fn log_message(self) -> &'static str {
        match self {
            Self::Evaluate => "msg=\"evaluation started\"",
            Self::Store => "msg=\"storing rule results\"",
            Self::RecordCompletion => "msg=\"evaluation finished\"",
        }
    }
}

/// Returns the value of the field `name` in a log line.
fn log_field(line: &str, name: &str) -> Result<String> {
    let rest = line
        .split(&format!(" {name}="))
        .nth(1)
        .with_context(|| format!("{name} in {line}"))?;
    Ok(rest.split(' ').next().unwrap_or(rest).to_owned())
}

/// Lets the load run until a running node logs a line after `positions` that satisfies `predicate`.
fn wait_for_log_line(
    s: &mut Scenario,
    positions: &[usize],
    description: &str,
    predicate: impl Fn(&str) -> bool,
) -> Result<(usize, String)> {
    let deadline = s.clock.monotonic_time() + HANG_TIMEOUT;
    let mut positions = positions.to_vec();
    loop {
        if let Some(found) = s.cluster.find_log_line_after(&mut positions, &predicate) {
            return Ok(found);
        }
        ensure!(
            s.clock.monotonic_time() < deadline,
            "no node logged within {HANG_TIMEOUT:?}: {description}"
        );
        s.load.run_for(Duration::from_millis(1));
    }
}

/// Applies `inject` to a node that is at `step` of an evaluation, and waits until another node
/// resumes that evaluation. Returns false if the signal arrived only after the evaluation had
/// finished.
fn inject_fault_during_rule_evaluation(
    s: &mut Scenario,
    step: Step,
    inject: impl Fn(&mut Scenario, usize) -> Result<()>,
) -> Result<bool> {
    let (delay, jitter) = STEP_DELAY_AND_JITTER;
    s.cluster
        .proxy
        .set_baseline_link_faults(&LinkCondition::with_delay(delay, jitter));
    run_workload_for_jittered_duration(s, 1_000, 2_000);

    let positions = s.cluster.log_line_counts();
    let step_line = wait_for_log_line(s, &positions, step.log_message(), |line| {
        line.contains(step.log_message())
    });
    let injected = step_line.and_then(|(node, line)| inject(s, node).map(|()| line));
    s.cluster
        .proxy
        .set_baseline_link_faults(&LinkCondition::default());
    let step_line = injected?;

    let group = log_field(&step_line, "group")?;
    let eval_time = log_field(&step_line, "slot")?.parse::<i64>()?;
    let is_takeover = |line: &str| {
        line.contains("resuming the rule group on this node")
            && log_field(line, "group").is_ok_and(|name| name == group)
    };
    let (_, takeover_line) = wait_for_log_line(
        s,
        &positions,
        "another node takes over the rule group",
        is_takeover,
    )?;
    let resumed_time: i64 = log_field(&takeover_line, "slot")?.parse()?;

    // The node may have recorded the evaluation as complete before the fault hit, so that the node
    // that takes over the rule group starts at a later evaluation time.
    let was_recorded = step == Step::RecordCompletion && resumed_time > eval_time;
    let finished = format!(
        "{} group={group} slot={eval_time}",
        Step::RecordCompletion.log_message()
    );
    if !was_recorded && resumed_time > eval_time && s.cluster.all_node_logs().contains(&finished) {
        return Ok(false);
    }
    ensure!(
        resumed_time == eval_time || was_recorded,
        "{step:?}: {group} resumed at slot {resumed_time} instead of {eval_time}"
    );
    Ok(true)
}

/// Repeats a fault injection until it interrupts the intended evaluation step, which a signal can
/// miss on a busy machine. Any error ends the test.
fn retry_until_fault_interrupts_evaluation(
    mut inject: impl FnMut() -> Result<bool>,
) -> Result<u64> {
    for _ in 0..5 {
        if inject()? {
            return Ok(1);
        }
    }
    anyhow::bail!("the fault never interrupted an evaluation")
}

/// Kills a node at `step` of an evaluation, which another node must then complete.
pub(super) fn kill_evaluating_node(s: &mut Scenario, step: Step) -> Result<u64> {
    retry_until_fault_interrupts_evaluation(|| {
        let is_hit =
            inject_fault_during_rule_evaluation(s, step, |s, node| s.cluster.kill_node(node))?;
        wait_for_load_progress(s)?;
        s.cluster.restart_stopped_nodes()?;
        Ok(is_hit)
    })
}

/// Freezes a node that is about to store rule results, and resumes it some time after another node
/// has taken over.
pub(super) fn freeze_evaluating_node(s: &mut Scenario) -> Result<u64> {
    retry_until_fault_interrupts_evaluation(|| {
        let is_hit = inject_fault_during_rule_evaluation(s, Step::Store, |s, index| {
            s.cluster.running_node(index)?.send_signal("STOP")
        });
        if is_hit.is_ok() {
            run_workload_for_jittered_duration(s, 5_000, 2_000);
        }
        for node in s.cluster.running_node_indexes() {
            s.cluster.running_node(node)?.send_signal("CONT")?;
        }
        let is_hit = is_hit?;
        wait_for_load_progress(s)?;
        Ok(is_hit)
    })
}

pub(super) fn alert_receivers(s: &Scenario) -> Result<Receivers> {
    Ok(s.cluster
        .alerts
        .as_ref()
        .context("a cluster with alerts")?
        .receivers
        .clone())
}

/// Waits until a node that satisfies `is_candidate` reports that it sends the notifications, and
/// returns its index.
pub(super) fn wait_for_notifying_node(
    s: &Scenario,
    is_candidate: impl Fn(usize) -> bool,
) -> Result<usize> {
    let mut found = None;
    run_workload_until_condition(s, "a node sends the notifications", |s| {
        for node in s
            .cluster
            .running_node_indexes()
            .into_iter()
            .filter(|node| is_candidate(*node))
        {
            // A node that does not respond is treated as not being the one that sends
            // notifications.
            let metrics = s
                .cluster
                .running_node(node)?
                .http_get("/metrics")
                .map(|(_, text)| text)
                .unwrap_or_default();
            if metrics.lines().any(|line| line == "isobar_alerting_here 1") {
                found = Some(node);
                return Ok(true);
            }
        }
        Ok(false)
    })?;
    found.context("no node sends the notifications")
}

/// Lets the load run until `count` notifications after the first `skip` satisfy `predicate`, and
/// returns them.
fn wait_for_notifications(
    s: &Scenario,
    skip: usize,
    count: usize,
    description: &str,
    predicate: impl Fn(&Received) -> bool,
) -> Result<Vec<Received>> {
    let deadline = s.clock.monotonic_time() + HANG_TIMEOUT;
    loop {
        let matching = alert_receivers(s)?
            .notifications_at(PATH)
            .into_iter()
            .skip(skip)
            .filter(&predicate);
        let matching: Vec<Received> = matching.collect();
        if matching.len() >= count {
            return Ok(matching);
        }

        ensure!(
            s.clock.monotonic_time() < deadline,
            "not within {HANG_TIMEOUT:?}: {description} ({} of {count}, {} messages in all)",
            matching.len(),
            alert_receivers(s)?.notifications_at(PATH).len() - skip
        );
        s.load.run_for(Duration::from_millis(5));
    }
}

fn notification_idempotency_key(message: &Received) -> String {
    message
        .headers
        .get("idempotency-key")
        .cloned()
        .unwrap_or_default()
}

/// Kills the notifying node while it waits for a receiver's response: before the response is sent
/// or, with `after_response`, while it is in flight. Another node must repeat the notification with
/// the same idempotency key.
pub(super) fn kill_notifying_node(s: &mut Scenario, after_response: bool) -> Result<u64> {
    let receiver = alert_receivers(s)?;
    let before = receiver.notifications_at(PATH).len();
    receiver.set_mock_receiver_behavior(PATH, ReceiverBehavior::Held);

    let held = wait_for_notifications(s, before, 1, "a notification arrives", |_| true);
    let interrupted_key = held.and_then(|held| {
        let node = wait_for_notifying_node(s, |_| true)?;
        let from = s.clock.now_ms();
        if after_response {
            s.cluster.running_node(node)?.send_signal("STOP")?;
            receiver.set_mock_receiver_behavior(PATH, ReceiverBehavior::Status(200));
            wait_for_notifications(s, before, 1, "the response is in flight", |message| {
                message.status == 200
            })?;
        }
        s.cluster.kill_node(node)?;
        // The test tolerates duplicate notifications only up to the time of the kill, because the
        // node that takes over notifying records its deliveries.
        s.disruption_window = Some((from, s.clock.now_ms()));
        Ok(notification_idempotency_key(&held[0]))
    });

    receiver.set_mock_receiver_behavior(PATH, ReceiverBehavior::Status(200));
    let interrupted_key = interrupted_key?;

    wait_for_notifications(s, before, 2, "the notification is repeated", |message| {
        notification_idempotency_key(message) == interrupted_key
    })?;
    wait_for_load_progress(s)?;
    s.cluster.restart_stopped_nodes()?;
    Ok(1)
}

/// Freezes the notifying node while it waits for a receiver's response, and resumes it after
/// another node has taken over.
pub(super) fn freeze_notifying_node(s: &mut Scenario) -> Result<u64> {
    let receiver = alert_receivers(s)?;
    let before = receiver.notifications_at(PATH).len();
    receiver.set_mock_receiver_behavior(PATH, ReceiverBehavior::Held);

    let held = wait_for_notifications(s, before, 1, "a notification arrives", |_| true);
    let frozen = held.and_then(|_| {
        let node = wait_for_notifying_node(s, |_| true)?;
        let from = s.clock.now_ms();
        s.cluster.running_node(node)?.send_signal("STOP")?;
        Ok((node, from))
    });
    receiver.set_mock_receiver_behavior(PATH, ReceiverBehavior::Status(200));
    let (node, from) = frozen?;

    let successor = wait_for_notifying_node(s, |other| other != node);
    if successor.is_ok() {
        run_workload_for_jittered_duration(s, 3_000, 3_000);
    }
    s.cluster.running_node(node)?.send_signal("CONT")?;
    s.disruption_window = Some((from, s.clock.now_ms()));
    successor?;

    wait_for_load_progress(s)?;
    run_workload_until_condition(s, "the resumed node no longer sends notifications", |s| {
        let (_, text) = s.cluster.running_node(node)?.http_get("/metrics")?;
        Ok(text.lines().any(|line| line == "isobar_alerting_here 0"))
    })?;
    Ok(1)
}

/// Sets the clock of the notifying node an hour ahead, then an hour behind.
pub(super) fn skew_notifying_node_clock(s: &mut Scenario) -> Result<u64> {
    let node = wait_for_notifying_node(s, |_| true)?;
    for fault in [Fault::ClockAhead, Fault::ClockBehind] {
        clocks::skew_clock_for(s, fault, node, WRONG_CLOCK_MS)?;
    }
    Ok(2)
}

/// Makes the receiver respond with `behavior` for a while, and checks that rejected notifications
/// are retried. Returns the number of affected notifications.
pub(super) fn inject_alert_receiver_fault(
    s: &mut Scenario,
    behavior: ReceiverBehavior,
) -> Result<u64> {
    let receiver = alert_receivers(s)?;
    let before = receiver.notifications_at(PATH).len();
    receiver.set_mock_receiver_behavior(PATH, behavior);
    let affected = wait_for_notifications(
        s,
        before,
        3,
        "notifications get the faulty response",
        |message| message.status != 0,
    );
    receiver.set_mock_receiver_behavior(PATH, ReceiverBehavior::Status(200));
    let affected = affected?;

    if let ReceiverBehavior::Busy(seconds) = behavior {
        let retry = affected.iter().skip(1).find(|message| {
            notification_idempotency_key(message) == notification_idempotency_key(&affected[0])
        });
        let waited_ms = retry
            .context("the notification was not retried")?
            .received_ms
            - affected[0].received_ms;
        ensure!(
            waited_ms >= i64::from(seconds) * 1000,
            "the retry should wait for {seconds} s, not {waited_ms} ms"
        );
    }

    let is_rejected = |message: &&Received| message.status != 200;
    let keys: BTreeSet<String> = affected
        .iter()
        .filter(is_rejected)
        .map(notification_idempotency_key)
        .collect();
    for rejected_key in keys {
        wait_for_notifications(
            s,
            before,
            1,
            "the rejected notification is delivered",
            |message| {
                notification_idempotency_key(message) == rejected_key && message.status == 200
            },
        )?;
    }
    Ok(affected.len() as u64)
}

/// Breaks the receiver's TLS for a while. Returns the number of attempted handshakes.
pub(super) fn break_receiver_tls(s: &mut Scenario) -> Result<u64> {
    let receiver = alert_receivers(s)?;
    let before = receiver.tls_handshakes();
    set_webhook_url_scheme_and_reload(s, "https")?;
    let attempted = run_workload_until_condition(s, "a TLS handshake is attempted", |_| {
        Ok(receiver.tls_handshakes() >= before + 2)
    });
    set_webhook_url_scheme_and_reload(s, "http")?;
    attempted?;
    Ok(receiver.tls_handshakes() - before)
}

/// Changes the scheme of the webhook URL and makes all running nodes reload it.
fn set_webhook_url_scheme_and_reload(s: &Scenario, scheme: &str) -> Result<()> {
    s.cluster
        .alerts
        .as_ref()
        .context("a cluster with alerts")?
        .set_webhook_scheme(scheme)?;
    s.cluster
        .running_node_indexes()
        .into_iter()
        .try_for_each(|node| s.cluster.write_and_reload_config(node, ""))
}
