//! The region's side of a multi-region query: evaluates fragments and lookups over all shards of this cluster.
//!
//! The results of the nodes are merged here, so a region's response is as large as that of one node.

use std::sync::Arc;

use engine::StepCounts;
use engine::distribute::Fragment;
use model::{Failure, TenantId, TimeRange};

use super::missing_regions::Warnings;
use crate::distributed::fan_out::{FanOut, FanOutRequest, Group, joined};
use crate::distributed::lookup::{LOOKUP, Lookup, LookupRequest, LookupResponse};
use crate::error::QueryError;
use crate::frontend::{CallContext, Frontend, Options};
use crate::memory::ResultMemory;

impl Frontend {
    /// Answers the encoded `request` of a frontend over several regions for `tenant`, whoever the request names. `memory` then
    /// holds the response.
    ///
    /// # Errors
    /// As a query of its own; a request of another version is refused.
    pub async fn region(
        &self,
        tenant: TenantId,
        request: &[u8],
        warnings: &Warnings,
        memory: ResultMemory,
    ) -> Result<Vec<u8>, QueryError> {
        let options = Options { memory, ..Options::of(tenant) };
        let run = async {
            if let Some((&LOOKUP, rest)) = request.split_first() {
                return self.region_lookup(options, Lookup::decode(rest)?, warnings).await;
            }
            let fragment = Fragment::decode(request)?;
            self.for_part(fragment.is_rule).region_fragment(options, fragment, warnings).await
        };
        self.counted("region", run).await
    }

    async fn region_fragment(
        &self,
        options: Options,
        fragment: Fragment,
        warnings: &Warnings,
    ) -> Result<Vec<u8>, QueryError> {
        let options =
            Options { timeout: Some(fragment.deadline), read_level: fragment.read_level, ..options };
        let text = fragment.parts.iter().map(engine::distribute::Part::text).collect::<Vec<_>>().join("; ");
        for expr in fragment.parts.iter().filter_map(|part| self.parse(part.text()).ok()) {
            self.count_reads_of(&options.tenant, &expr);
        }
        let mut call = self.admit("region", text, &options).into_part();
        loop {
            let result = call.attempt(self.merged_partial(&call, &fragment, warnings)).await;
            if let Some(result) = call.outcome(result).await {
                return result;
            }
        }
    }

    async fn merged_partial(
        &self,
        call: &CallContext,
        fragment: &Fragment,
        warnings: &Warnings,
    ) -> Result<Vec<u8>, QueryError> {
        let mut context = fragment.context(Arc::clone(&call.budget));
        context.tenant = call.tenant.clone();
        let parts: Arc<[_]> = fragment.parts.as_slice().into();
        let question = FanOutRequest::Parts { parts: Arc::clone(&parts), context: context.clone() };
        let given = loop {
            let (groups, fan) = self.everywhere(call, &fragment.label, warnings)?;
            if let Some(given) = fan.gather(&question, groups, &mut Default::default()).await? {
                break given;
            }
        };
        // Not among the places of queries: those of the asking frontend may all wait for this answer.
        let place = self.leaves().place(&call.tenant, call.deadline).await?;
        let account = Arc::clone(&call.account);
        let work = move || {
            let mut all = joined(&parts, given, &context, &context.budget)?;
            all.count_steps(context.steps.as_deref().map(StepCounts::counts).unwrap_or_default());
            account.reserve(context.budget.used_bytes())?;
            Ok(all.encode())
        };
        self.leaves().run(place, call.deadline, &call.budget, work).await
    }

    async fn region_lookup(
        &self,
        options: Options,
        lookup: Lookup,
        warnings: &Warnings,
    ) -> Result<Vec<u8>, QueryError> {
        let Lookup { ask, read_level, deadline, selectors, range, limit, label, .. } = lookup;
        let options = Options { timeout: Some(deadline), read_level, ..options };
        let mut call =
            self.admit("region", crate::frontend::selectors_text(&selectors), &options).into_part();
        loop {
            let run = async {
                loop {
                    let (groups, fan) = self.everywhere(&call, &label, warnings)?;
                    let found = fan.lookup(ask.clone(), selectors.clone(), range, limit, groups).await?;
                    match (found, &ask) {
                        (Some(LookupResponse::Digest(all)), LookupRequest::Digest(known)) => {
                            return Ok(LookupResponse::Digest(all.changes(known)).encode()?);
                        }
                        (Some(found), _) => return Ok(found.encode()?),
                        (None, _) => {}
                    }
                }
            };
            let result = call.attempt(run).await;
            if let Some(result) = call.outcome(result).await {
                return result;
            }
        }
    }

    /// All shards by who answers for them, and how they are asked.
    fn everywhere<'f>(
        &'f self,
        call: &'f CallContext,
        label: &Option<(String, String)>,
        warnings: &'f Warnings,
    ) -> Result<(Vec<Group>, FanOut<'f>), QueryError> {
        let reader = self.reader();
        if reader.overlapping(TimeRange::ALL) {
            let why = "this region was resharded and cannot yet serve a query across all its shards";
            return Err(Failure::new(model::Code::Unimplemented, why).into());
        }
        let fan =
            FanOut { label: label.clone(), warnings: Some(warnings), ..self.fan_out(call, reader.epoch()) };
        let groups = reader.placement(&reader.shards(&call.tenant, &[], TimeRange::ALL));
        Ok((groups, fan))
    }
}
