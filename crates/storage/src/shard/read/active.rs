//! The series in memory, as series limits count them.

use model::{Labels, STALE_NAN_BITS, TenantId};

use crate::head::source::NO_SERIES;
use crate::shard::{CHUNK, Shard};

impl Shard {
    /// The tenants that ever had a series.
    pub fn tenants(&self) -> Vec<TenantId> {
        self.state.read().head.tenants.clone()
    }

    /// The ref of each of `series`; `None` for those that a write would create.
    pub fn refs_of(&self, tenant: &TenantId, series: &[&Labels]) -> Vec<Option<u64>> {
        let mut refs = Vec::with_capacity(series.len());
        for part in series.chunks(CHUNK) {
            let head = &self.state.read().head;
            let tenant = head.find_tenant(tenant.as_str());
            let find = |labels: &&Labels| head.find_series(tenant?, labels.hash128(), labels);
            refs.extend(part.iter().map(|labels| find(labels).map(|sid| head.series.reference(sid))));
        }
        refs
    }

    /// Gives `each` the labels with these `names` of the series that were written after `since` (ms) and have not ended.
    /// Returns the ref from which on series are left out because they were created meanwhile. Blocks.
    pub fn visit_active(
        &self,
        tenant: &TenantId,
        since: i64,
        names: &[String],
        each: &mut dyn FnMut(Labels),
    ) -> u64 {
        let _picking = self.picking.read();
        let (next_ref, index, sources) = {
            let head = &self.state.read().head;
            let Some((number, index)) = head.index_of(tenant) else { return head.next_ref };
            let sources = head.sources.with_ids().filter(|(_, source)| source.tenant == number);
            (head.next_ref, index, sources.map(|(id, _)| id).collect::<Vec<_>>())
        };
        let mut active = Vec::new();
        for id in sources {
            {
                let head = &self.state.read().head;
                let Some(source) = head.sources.get(id) else { continue };
                let slots = source.slots.iter().enumerate().filter(|(at, slot)| {
                    slot.series != NO_SERIES
                        && slot.bits != STALE_NAN_BITS
                        && head.last_written(id, *at) > since
                        && !source.gone.contains(&(*at as u32))
                        && !head.series.is_evicted(slot.series)
                        && head.series.reference(slot.series) < next_ref
                });
                active.extend(slots.map(|(_, slot)| slot.series));
            }
            active.drain(..).map(index.read().label_reader(Some(names))).for_each(&mut *each);
        }
        next_ref
    }
}
