//! [`Busiest`], which finds the tenant that has most of a member's writes. That one gets a cache of records, like tenant
//! zero. Thousands of tenants cannot have one each, and among many writers it would seldom be hit.

/// A tenant is the busiest once it has had so many more commands than all others together.
const LEAD_MIN: u32 = 1024;
/// So it loses that place after at most this many commands of others.
const LEAD_MAX: u32 = 4096;

/// Boyer and Moore's majority vote, with a short memory.
#[derive(Default)]
pub(super) struct Busiest {
    candidate: u64,
    lead: u32,
    is_confirmed: bool,
}

impl Busiest {
    /// Counts a command of the tenant `id`.
    pub fn count(&mut self, id: u64) {
        if self.lead == 0 {
            *self = Self { candidate: id, ..Self::default() };
        }
        self.lead = if id == self.candidate { (self.lead + 1).min(LEAD_MAX) } else { self.lead - 1 };
        self.is_confirmed |= self.lead >= LEAD_MIN;
    }

    /// The id of the busiest tenant, if there is one.
    pub fn id(&self) -> Option<u64> {
        self.is_confirmed.then_some(self.candidate)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_majority_wins() {
        let mut busiest = Busiest::default();
        let mut after = |ids: &[u64]| {
            ids.iter().cycle().take(20_000).for_each(|id| busiest.count(*id));
            busiest.id()
        };
        assert_eq!([after(&[1, 2]), after(&[1, 1, 2]), after(&[3]), after(&[1, 2, 3])], [None, Some(1), Some(3), None]);
    }
}
