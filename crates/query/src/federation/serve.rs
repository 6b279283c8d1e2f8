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
use crate::frontend::{CallContext, Frontend, Options, until_stopped};

impl Frontend {
    /// Answers the encoded `request` of a frontend over several regions for `tenant`, whoever the request names.
    ///
    /// # Errors
    /// As a query of its own; a request of another version is refused.
    pub async fn region(
        &self,
        tenant: TenantId,
        request: &[u8],
        warnings: &Warnings,
    ) -> Result<Vec<u8>, QueryError> {
        let run = async {
            match request.split_first() {
                Some((&LOOKUP, rest)) => self.region_lookup(tenant, Lookup::decode(rest)?, warnings).await,
                _ => self.region_fragment(tenant, Fragment::decode(request)?, warnings).await,
            }
        };
        self.counted("region", run).await
    }

    async fn region_fragment(
        &self,
        tenant: TenantId,
        fragment: Fragment,
        warnings: &Warnings,
    ) -> Result<Vec<u8>, QueryError> {
        let options = Options {
            timeout: Some(fragment.deadline),
            read_level: fragment.read_level,
            ..Options::of(tenant.clone())
        };
        let text = fragment.parts.iter().map(engine::distribute::Part::text).collect::<Vec<_>>().join("; ");
        for expr in fragment.parts.iter().filter_map(|part| self.parse(part.text()).ok()) {
            self.count_reads_of(&tenant, &expr);
        }
        let call = self.admit("region", text, &options);
        let mut context = fragment.context(Arc::clone(&call.budget));
        context.tenant = tenant;
        let Fragment { parts, label, .. } = fragment;
        let parts: Arc<[_]> = parts.into();
        let run = async {
            let question = FanOutRequest::Parts { parts: Arc::clone(&parts), context: context.clone() };
            let given = loop {
                let (groups, fan) = self.everywhere(&call, &label, warnings)?;
                if let Some(given) = fan.gather(&question, groups, &mut Default::default()).await? {
                    break given;
                }
            };
            // Not among the places of queries: those of the asking frontend may all wait for this answer.
            let leaves = &self.inner().leaves;
            let place = leaves.place(&call.tenant, call.deadline).await?;
            let budget = Arc::clone(&call.budget);
            let work = move || {
                let mut all = joined(&parts, given, &context, &budget)?;
                all.count_steps(context.steps.as_deref().map(StepCounts::counts).unwrap_or_default());
                Ok(all.encode())
            };
            leaves.run(place, call.deadline, &call.budget, work).await
        };
        until_stopped(&call.active, run).await
    }

    async fn region_lookup(
        &self,
        tenant: TenantId,
        lookup: Lookup,
        warnings: &Warnings,
    ) -> Result<Vec<u8>, QueryError> {
        let Lookup { ask, read_level, deadline, selectors, range, limit, label, .. } = lookup;
        let options = Options { timeout: Some(deadline), read_level, ..Options::of(tenant) };
        let call = self.admit("region", crate::frontend::selectors_text(&selectors), &options);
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
        until_stopped(&call.active, run).await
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
