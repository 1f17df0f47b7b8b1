//! Bounds the decoding of one value. Two bytes of input can ask for an object of some hundred bytes, or for another
//! level of recursion.

use serde_json::Value;

/// The deepest nesting in protobuf and CBOR. `serde_json` has the same bound. The schemas in large definitions of
/// custom resources are about 30 levels deep.
pub(super) const DEPTH_MAX: usize = 128;
/// The memory of a decoded value, without its texts. A definition of a custom resource that fills the 1.5 MiB of a
/// request has about 20,000 objects, and takes half of this.
const BYTES_MAX: usize = 32 << 20;
/// What an entry of a list or an object takes, and what an object with one entry takes.
const VALUE_BYTES: usize = 64;
const OBJECT_BYTES: usize = 640;

/// Why a value cannot be read, as a sentence.
pub(super) type Damage = &'static str;

pub(super) const MALFORMED: Damage = "The object is damaged.";
pub(super) const TOO_DEEP: Damage = "The object is nested too deeply.";
pub(super) const TOO_LARGE: Damage = "The object has too many fields.";

/// The memory that a decoder has used so far.
#[derive(Default)]
pub(super) struct Budget {
    bytes: usize,
}

impl Budget {
    fn spend(&mut self, bytes: usize) -> Result<(), Damage> {
        self.bytes += bytes;
        if self.bytes > BYTES_MAX { Err(TOO_LARGE) } else { Ok(()) }
    }

    /// Accounts for one more value.
    pub fn add_value(&mut self) -> Result<(), Damage> {
        self.spend(VALUE_BYTES)
    }

    /// Accounts for one more object or list, which lies within `depth` others.
    pub fn add_container(&mut self, depth: usize) -> Result<(), Damage> {
        if depth >= DEPTH_MAX { Err(TOO_DEEP) } else { self.spend(OBJECT_BYTES) }
    }

    /// Parses JSON if its values fit.
    pub fn json(&mut self, text: &[u8]) -> Result<Value, Damage> {
        let (mut is_in_string, mut is_escaped) = (false, false);
        for byte in text {
            match byte {
                _ if is_escaped => is_escaped = false,
                b'\\' => is_escaped = true,
                b'"' => is_in_string = !is_in_string,
                b'{' if !is_in_string => self.spend(OBJECT_BYTES)?,
                b'[' if !is_in_string => self.spend(2 * VALUE_BYTES)?,
                b',' if !is_in_string => self.add_value()?,
                _ => {}
            }
        }
        serde_json::from_slice(text).map_err(|_| MALFORMED)
    }
}
