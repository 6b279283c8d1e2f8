//! The connections to one endpoint of a region, and whether they work.
//!
//! A connection that a NAT or load balancer has dropped in silence looks like a slow query. So probes
//! keep one connection for themselves. If that one stops responding while a new one works, the others
//! are given up too, and their requests are sent again.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::Shared;
use http_client::{HttpConfig, RequestClient};
use model::seam::{BoxFuture, Clock};
use model::{Code, Failure};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::link::format_no_response_timeout_message;

/// The round trips until a new connection has a response: TCP, TLS and the request.
const NEW_CONNECTION_ROUND_TRIPS: u32 = 3;

type Verdict = Shared<BoxFuture<'static, Result<(), Failure>>>;

/// Sends a probe with the given client. The outer error means that there was no response.
pub(super) type SendProbe =
    Arc<dyn Fn(Arc<RequestClient>) -> BoxFuture<'static, ProbeOutcome> + Send + Sync>;
pub(super) type ProbeOutcome = Result<Result<(), Failure>, Failure>;

pub(super) struct Endpoint {
    new_client: Box<dyn Fn() -> Arc<RequestClient> + Send + Sync>,
    state: Mutex<State>,
    /// Signals that the connections in use are dead.
    lost_connections: watch::Sender<()>,
}

struct State {
    client: Arc<RequestClient>,
    probe_client: Arc<RequestClient>,
    /// The result of the probe that is under way.
    verdict: Option<Verdict>,
    /// Whether the connection of the probes was lost, and no new one has worked yet.
    is_cut_off: bool,
    /// When a part of a successful response last arrived.
    heard_at: Option<Instant>,
    /// The shortest time that a probe has taken.
    round_trip: Option<Duration>,
}

impl Endpoint {
    pub(super) fn new(http: &HttpConfig, clock: &Arc<dyn Clock>) -> Arc<Self> {
        let (http, clock) = (http.clone(), Arc::clone(clock));
        let new_client = Box::new(move || {
            let clock = Arc::clone(&clock);
            Arc::new(RequestClient::new(&http, http_client::USER_AGENT, clock))
        });
        Arc::new(Self {
            state: Mutex::new(State {
                client: new_client(),
                probe_client: new_client(),
                verdict: None,
                is_cut_off: false,
                heard_at: None,
                round_trip: None,
            }),
            new_client,
            lost_connections: watch::Sender::default(),
        })
    }

    pub(super) fn client(&self) -> Arc<RequestClient> {
        Arc::clone(&self.state.lock().client)
    }

    pub(super) fn watch_lost_connections(&self) -> watch::Receiver<()> {
        self.lost_connections.subscribe()
    }

    /// Makes later requests open new connections, unless `client` has been replaced already.
    pub(super) fn replace_client(&self, client: &Arc<RequestClient>) {
        let mut state = self.state.lock();
        if Arc::ptr_eq(&state.client, client) {
            state.client = (self.new_client)();
        }
    }

    pub(super) fn record_progress(&self) {
        self.state.lock().heard_at = Some(Instant::now());
    }

    pub(super) fn has_progressed_since(&self, time: Instant) -> bool {
        self.state.lock().heard_at >= Some(time)
    }

    /// Returns how long a new connection takes to deliver a response, as far as is known.
    pub(super) fn connection_time(&self) -> Duration {
        self.state.lock().round_trip.unwrap_or_default() * NEW_CONNECTION_ROUND_TRIPS
    }

    /// Checks within `limit` that the endpoint responds. Concurrent callers share one probe, which
    /// outlives them, because cancelling it would close its connection.
    pub(super) fn check_alive(self: &Arc<Self>, send: SendProbe, limit: Duration) -> Verdict {
        let mut state = self.state.lock();
        let start = || {
            let this = Arc::clone(self);
            let task = tokio::spawn(async move {
                let verdict = this.probe(send, limit).await;
                this.state.lock().verdict = None;
                verdict
            });
            let stopped = |_| Failure::new(Code::Cancelled, "the probe was stopped");
            async move { task.await.map_err(stopped)? }.boxed().shared()
        };
        state.verdict.get_or_insert_with(start).clone()
    }

    async fn probe(&self, send: SendProbe, limit: Duration) -> Result<(), Failure> {
        let (started, client) = (Instant::now(), Arc::clone(&self.state.lock().probe_client));
        let (deadline, spare) = (started + limit, (self.new_client)());
        let mut spare_verdict = None;
        let try_new_connection = async {
            sleep(limit / 2).await;
            spare_verdict = timeout_at(deadline, send(Arc::clone(&spare))).await.ok();
            // The old connection gets its whole time, because the server may have been slow.
            sleep_until(deadline).await;
        };
        let mut sending = send(client);
        let outcome = tokio::select! {
            biased;
            outcome = &mut sending => Some(outcome),
            () = try_new_connection => None,
        };

        let mut state = self.state.lock();
        let verdict = match (outcome, spare_verdict) {
            (Some(outcome), _) => {
                let took = started.elapsed();
                let verdict = outcome?;
                state.round_trip = Some(state.round_trip.map_or(took, |it| it.min(took)));
                verdict
            }
            (None, Some(Ok(verdict))) => {
                (state.probe_client, state.is_cut_off) = (spare, true);
                verdict
            }
            // Responses have filled the link. The probe goes on, because a new connection would not
            // show whether the others have been dropped since.
            (None, _) if state.heard_at >= Some(started + limit / 2) => {
                tokio::spawn(sending);
                return Ok(());
            }
            (None, _) => {
                (state.probe_client, state.is_cut_off) = (spare, true);
                let message = format_no_response_timeout_message(limit);
                return Err(Failure::new(Code::Unavailable, message));
            }
        };
        if std::mem::take(&mut state.is_cut_off) {
            state.client = (self.new_client)();
            self.lost_connections.send_replace(());
        }
        verdict
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use model::seam::fake::ManualClock;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_probe_behind_large_responses_keeps_its_connection() {
        let clock: Arc<dyn Clock> = Arc::new(ManualClock::new(0));
        let endpoint = Endpoint::new(&HttpConfig::default(), &clock);
        let (limit, has_finished) = (Duration::from_secs(5), Arc::new(AtomicBool::new(false)));
        let (probe_client, finished) = (
            Arc::clone(&endpoint.state.lock().probe_client),
            Arc::clone(&has_finished),
        );
        let send: SendProbe = Arc::new(move |client| {
            let (is_first, finished) = (Arc::ptr_eq(&client, &probe_client), Arc::clone(&finished));
            Box::pin(async move {
                sleep(2 * limit).await;
                finished.fetch_or(is_first, Ordering::Relaxed);
                Ok(Ok(()))
            })
        });

        let verdict = endpoint.check_alive(send, limit);
        sleep(limit - Duration::from_secs(1)).await;
        endpoint.record_progress();
        assert_eq!(verdict.await, Ok(()));
        sleep(2 * limit).await;
        assert!(has_finished.load(Ordering::Relaxed));
    }
}
