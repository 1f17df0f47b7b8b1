//! Turns the CBOR (RFC 8949) that Kubernetes writes into JSON. Kubernetes writes texts as byte strings, marks real
//! bytes with a tag, and gives the length of every string, list and map.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Map, Value};

use super::budget::{Budget, Damage, MALFORMED};

/// The tag of a byte string that JSON has in base64.
const TAG_BASE64: u64 = 22;

/// Reads one item that fills `bytes`.
pub(super) fn read(mut bytes: &[u8]) -> Result<Value, Damage> {
    let value = item(&mut bytes, 0, &mut Budget::default())?;
    if bytes.is_empty() { Ok(value) } else { Err(MALFORMED) }
}

fn take<'a>(rest: &mut &'a [u8], length: u64) -> Result<&'a [u8], Damage> {
    usize::try_from(length).ok().and_then(|length| rest.split_off(..length)).ok_or(MALFORMED)
}

/// Reads the first byte of an item, and the number that belongs to it.
fn head(rest: &mut &[u8]) -> Result<(u8, u64), Damage> {
    let first = take(rest, 1)?[0];
    let number = match first & 31 {
        small @ ..24 => u64::from(small),
        size @ 24..28 => take(rest, 1 << (size - 24))?.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)),
        _ => return Err(MALFORMED),
    };
    Ok((first, number))
}

fn item(rest: &mut &[u8], depth: usize, budget: &mut Budget) -> Result<Value, Damage> {
    budget.add_value()?;
    let (first, number) = head(rest)?;
    if matches!(first >> 5, 4..=6) {
        budget.add_container(depth)?;
    }
    Ok(match (first >> 5, first & 31) {
        (0, _) => number.into(),
        (1, _) => (-1 - i64::try_from(number).map_err(|_| MALFORMED)?).into(),
        (2 | 3, _) => String::from_utf8_lossy(take(rest, number)?).into(),
        (4, _) => (0..number).map(|_| item(rest, depth + 1, budget)).collect::<Result<_, _>>()?,
        (5, _) => {
            let mut object = Map::new();
            for _ in 0..number {
                let Value::String(name) = item(rest, depth + 1, budget)? else { return Err(MALFORMED) };
                object.insert(name, item(rest, depth + 1, budget)?);
            }
            object.into()
        }
        (6, _) if number == TAG_BASE64 => match head(rest)? {
            (first, length) if first >> 5 == 2 => BASE64_STANDARD.encode(take(rest, length)?).into(),
            _ => return Err(MALFORMED),
        },
        (6, _) => item(rest, depth + 1, budget)?,
        (_, 20) => false.into(),
        (_, 21) => true.into(),
        (_, 22) => Value::Null,
        (_, 25) => half_float(number as u16).into(),
        (_, 26) => f32::from_bits(number as u32).into(),
        (_, 27) => f64::from_bits(number).into(),
        _ => return Err(MALFORMED),
    })
}

/// A float of 16 bits: a sign, five bits of exponent, and ten of fraction.
fn half_float(bits: u16) -> f64 {
    let (exponent, fraction) = (i32::from(bits >> 10 & 31), f64::from(bits & 1023));
    let size = match exponent {
        0 => fraction * 2f64.powi(-24),
        31 => f64::NAN,
        _ => (1024.0 + fraction) * 2f64.powi(exponent - 25),
    };
    if bits >> 15 == 0 { size } else { -size }
}
