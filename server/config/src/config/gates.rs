//! etcd's feature gates: optional features that `--feature-gates=Name=true,Other=false` switches on or off.
//!
//! The configuration of a member holds a [`FeatureGates`]. Other modules use it to check whether a [`Gate`] is enabled.
//! Daymark accepts all of etcd's gates with the same defaults, but some have no effect; [`GATES`] says which, and why.

use super::values::parse_bool;

/// One of etcd's feature gates. The discriminant is its index in [`GATES`].
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Gate {
    CompactHashCheck,
    FastLeaseKeepAlive,
    InitialCorruptCheck,
    LeaseCheckpoint,
    LeaseCheckpointPersist,
    NonBlockingDefrag,
    PriorityRequest,
    SetMemberLocalAddr,
    StopGrpcServiceOnDefrag,
    TxnModeWriteWithSharedBuffer,
}

/// The name, default and stage of a gate.
#[derive(Debug)]
pub struct GateInfo {
    /// The name in `--feature-gates`.
    pub name: &'static str,
    /// Whether the gate is enabled by default.
    pub default: bool,
    /// How mature the feature is: `ALPHA` or `BETA`. The metrics show this text.
    pub stage: &'static str,
    /// What the gate switches on, for `--help` and the manual.
    pub meaning: &'static str,
    /// Why the gate has no effect in Daymark, or `None` if it has an effect.
    pub no_effect: Option<&'static str>,
}

const ALPHA: &str = "ALPHA";
const BETA: &str = "BETA";

/// Every gate, in the order of [`Gate`].
pub const GATES: [GateInfo; 10] = [
    gate("CompactHashCheck", false, ALPHA, "compare the hashes of the members, every --compact-hash-check-time"),
    gate("FastLeaseKeepAlive", true, BETA, "renew leases without waiting for apply")
        .without_effect("a keepalive of a known lease never waits for apply here"),
    gate("InitialCorruptCheck", false, ALPHA, "compare all records with those of the other members before serving"),
    gate("LeaseCheckpoint", false, ALPHA, "record what is left of long leases, so that a new leader continues there"),
    gate("LeaseCheckpointPersist", false, ALPHA, "keep these checkpoints on disk; needs LeaseCheckpoint")
        .without_effect("checkpoints are always kept, as in etcd since 3.6"),
    gate("NonBlockingDefrag", true, BETA, "serve reads and writes during most of a Defragment")
        .without_effect("Defragment never blocks them here"),
    gate("PriorityRequest", false, ALPHA, "still revoke leases when other writes get \"too many requests\""),
    gate("SetMemberLocalAddr", false, ALPHA, "connect to other members from the advertised address")
        .without_effect("the system chooses the address that others are called from"),
    gate("StopGRPCServiceOnDefrag", false, ALPHA, "report the member as not serving during Defragment")
        .without_effect("reads and writes go on during Defragment"),
    gate("TxnModeWriteWithSharedBuffer", true, BETA, "let transactions that write share the buffer of reads")
        .without_effect("reads of a transaction never copy a buffer here"),
];

const fn gate(name: &'static str, default: bool, stage: &'static str, meaning: &'static str) -> GateInfo {
    GateInfo { name, default, stage, meaning, no_effect: None }
}

impl GateInfo {
    const fn without_effect(self, why: &'static str) -> Self {
        Self { no_effect: Some(why), ..self }
    }
}

/// For each gate, whether it is enabled.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct FeatureGates([bool; GATES.len()]);

impl Default for FeatureGates {
    fn default() -> Self {
        Self(GATES.map(|gate| gate.default))
    }
}

impl FeatureGates {
    /// Parses `Name=true,Other=false`. Gates that are not named keep their defaults. `AllAlpha` and `AllBeta` set all
    /// gates of the stage `ALPHA` or `BETA`. An entry that names a gate overrides them, whether it comes before or
    /// after them.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut named = [None; GATES.len()];
        let mut groups = [None; 2];
        for part in text.split(',').filter(|part| !part.is_empty()) {
            let Some((name, value)) = part.split_once('=') else {
                return Err(format!("missing bool value for {}", part.trim()));
            };
            let (name, value) = (name.trim(), value.trim());
            let enabled = parse_bool(value).ok_or(format!("invalid value of {name}={value}: must be true or false"))?;
            match name {
                "AllAlpha" => groups[0] = Some(enabled),
                "AllBeta" => groups[1] = Some(enabled),
                _ => match GATES.iter().position(|gate| gate.name == name) {
                    Some(position) => named[position] = Some(enabled),
                    None => return Err(format!("unrecognized feature gate: {name}")),
                },
            }
        }
        let of = |position: usize| {
            let gate = &GATES[position];
            named[position].or(groups[usize::from(gate.stage == BETA)]).unwrap_or(gate.default)
        };
        Ok(Self(std::array::from_fn(of)))
    }

    /// Whether `gate` is enabled.
    pub fn is_enabled(&self, gate: Gate) -> bool {
        self.0[gate as usize]
    }

    /// Every gate, with whether it is enabled.
    pub fn all(&self) -> impl Iterator<Item = (&'static GateInfo, bool)> {
        GATES.iter().zip(self.0)
    }

    /// Fails, with etcd's message, if a gate is enabled without another gate that it requires.
    pub fn check(&self) -> Result<(), String> {
        if self.is_enabled(Gate::LeaseCheckpointPersist) && !self.is_enabled(Gate::LeaseCheckpoint) {
            return Err(
                "enabling feature gate LeaseCheckpointPersist requires enabling feature gate LeaseCheckpoint".into()
            );
        }
        Ok(())
    }

    /// Returns a warning for each gate that differs from its default but has no effect.
    pub fn warnings(&self) -> impl Iterator<Item = String> {
        let moved = self.all().filter(|(gate, enabled)| *enabled != gate.default);
        moved.filter_map(|(gate, _)| Some(format!("feature gate {} has no effect: {}", gate.name, gate.no_effect?)))
    }
}

/// Returns the part of `--help` that lists the gates.
pub fn help() -> String {
    let mut text =
        String::from("  AllAlpha=true|false (ALPHA - default=false)\n  AllBeta=true|false (BETA - default=false)\n");
    for gate in &GATES {
        let note = gate.no_effect.map(|why| format!("\n    Accepted without effect: {why}.")).unwrap_or_default();
        let GateInfo { name, stage, default, meaning, .. } = gate;
        text.push_str(&format!("  {name}=true|false ({stage} - default={default})\n    {meaning}.{note}\n"));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_order_of_gates_is_that_of_their_names() {
        for (gate, name) in [
            (Gate::CompactHashCheck, "CompactHashCheck"),
            (Gate::FastLeaseKeepAlive, "FastLeaseKeepAlive"),
            (Gate::InitialCorruptCheck, "InitialCorruptCheck"),
            (Gate::LeaseCheckpoint, "LeaseCheckpoint"),
            (Gate::LeaseCheckpointPersist, "LeaseCheckpointPersist"),
            (Gate::NonBlockingDefrag, "NonBlockingDefrag"),
            (Gate::PriorityRequest, "PriorityRequest"),
            (Gate::SetMemberLocalAddr, "SetMemberLocalAddr"),
            (Gate::StopGrpcServiceOnDefrag, "StopGRPCServiceOnDefrag"),
            (Gate::TxnModeWriteWithSharedBuffer, "TxnModeWriteWithSharedBuffer"),
        ] {
            assert_eq!(GATES[gate as usize].name, name);
            assert_eq!(FeatureGates::default().is_enabled(gate), GATES[gate as usize].default);
        }
    }

    #[test]
    fn a_named_gate_wins_over_its_group() {
        let gates = FeatureGates::parse("PriorityRequest=false, AllAlpha = true ,AllBeta=0,").expect("gates");
        assert!(gates.is_enabled(Gate::LeaseCheckpoint) && !gates.is_enabled(Gate::PriorityRequest));
        assert!(!gates.is_enabled(Gate::FastLeaseKeepAlive));
        assert_eq!(FeatureGates::parse(""), Ok(FeatureGates::default()));
    }

    #[test]
    fn errors_are_those_of_etcd() {
        for (text, words) in [
            ("X=true", "unrecognized feature gate: X"),
            ("AllBeta", "missing bool value for AllBeta"),
            ("AllBeta=x", "invalid value of AllBeta=x"),
        ] {
            let error = FeatureGates::parse(text).expect_err(text);
            assert!(error.starts_with(words), "{text}: {error}");
        }
        let alone = FeatureGates::parse("LeaseCheckpointPersist=true").expect("well formed");
        assert!(alone.check().expect_err("alone").contains("requires enabling feature gate LeaseCheckpoint"));
    }

    #[test]
    fn a_changed_gate_without_effect_causes_a_warning() {
        let warnings = |text: &str| FeatureGates::parse(text).expect("gates").warnings().count();
        assert_eq!(warnings(""), 0);
        assert_eq!(warnings("PriorityRequest=true,NonBlockingDefrag=true"), 0);
        assert_eq!(warnings("NonBlockingDefrag=false"), 1);
        assert_eq!(warnings("StopGRPCServiceOnDefrag=true,FastLeaseKeepAlive=true"), 1);
    }
}
