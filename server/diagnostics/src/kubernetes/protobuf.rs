//! Turns an object in Kubernetes' protobuf envelope into the JSON that the API server would send for it. Fields that
//! `schema` does not know, or that have another type than it says, keep their number and get the most readable form.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use prost::encoding::decode_varint;
use serde_json::{Map, Value};
use time::OffsetDateTime;

use super::Object;
use super::budget::{Budget, Damage, MALFORMED};
use super::schema::{Field, Message, Shape};

/// The value of a field on the wire.
#[derive(Clone, Copy)]
enum Wire<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

/// Reads the envelope after its magic bytes. Field 1 has the API version and the kind, and field 2 the object.
pub(super) fn object(envelope: &[u8]) -> Option<Object> {
    let [api_version, kind] = [1, 2].map(|number| str::from_utf8(bytes_of(bytes_of(envelope, 1), number)).ok());
    let (api_version, kind) = (api_version?, kind?);
    let mut fields = Map::new();
    let message = Message::of_kind(api_version, kind);
    let damage = match is_message(envelope) {
        true => read_into(&mut fields, bytes_of(envelope, 2), message, 0, &mut Budget::default()).err(),
        false => Some(MALFORMED),
    };
    fields.insert("apiVersion".into(), api_version.into());
    fields.insert("kind".into(), kind.into());
    Some(Object { fields: fields.into(), encoding: "protobuf", damage })
}

/// The fields of a message with their numbers. The iterator ends after an error.
fn wire_fields(mut rest: &[u8]) -> impl Iterator<Item = Result<(u64, Wire<'_>), Damage>> {
    std::iter::from_fn(move || {
        let field = (!rest.is_empty()).then(|| take_field(&mut rest))?;
        if field.is_none() {
            rest = &[];
        }
        Some(field.ok_or(MALFORMED))
    })
}

fn take_field<'a>(rest: &mut &'a [u8]) -> Option<(u64, Wire<'a>)> {
    let tag = decode_varint(rest).ok().filter(|tag| (8..1 << 32).contains(tag))?;
    let little_endian = |bytes: &[u8]| bytes.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte));
    let wire = match tag & 7 {
        0 => Wire::Number(decode_varint(rest).ok()?),
        1 => Wire::Number(little_endian(rest.split_off(..8)?)),
        2 => {
            let length = usize::try_from(decode_varint(rest).ok()?).ok()?;
            Wire::Bytes(rest.split_off(..length)?)
        }
        5 => Wire::Number(little_endian(rest.split_off(..4)?)),
        _ => return None,
    };
    Some((tag >> 3, wire))
}

fn is_message(bytes: &[u8]) -> bool {
    wire_fields(bytes).all(|field| field.is_ok())
}

fn find(message: &[u8], number: u64) -> Option<Wire<'_>> {
    wire_fields(message).flatten().filter(|field| field.0 == number).last().map(|field| field.1)
}

fn bytes_of(message: &[u8], number: u64) -> &[u8] {
    if let Some(Wire::Bytes(bytes)) = find(message, number) { bytes } else { &[] }
}

fn number_of(message: &[u8], number: u64) -> i64 {
    if let Some(Wire::Number(value)) = find(message, number) { value as i64 } else { 0 }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Adds the fields of a message to `object`. After an error, `object` has those that came before it.
fn read_into(
    object: &mut Map<String, Value>,
    bytes: &[u8],
    message: Message,
    depth: usize,
    budget: &mut Budget,
) -> Result<(), Damage> {
    budget.add_container(depth)?;
    for field in wire_fields(bytes) {
        let (number, wire) = field?;
        budget.add_value()?;
        if let Some(field) = message.field(number)
            && add_known(object, &field, wire, depth + 1, budget)?
        {
            continue;
        }
        let value = guess(wire, depth + 1, budget)?;
        match object.entry(format!("#{number}")).or_insert(Value::Null) {
            first @ Value::Null => *first = value,
            Value::Array(list) => list.push(value),
            first => *first = vec![first.take(), value].into(),
        }
    }
    Ok(())
}

/// Adds a field under its name. Returns false if the wire has another type than the field.
fn add_known(
    object: &mut Map<String, Value>,
    field: &Field,
    wire: Wire,
    depth: usize,
    budget: &mut Budget,
) -> Result<bool, Damage> {
    let (key, wire) = match (field.shape, wire) {
        (Shape::Map, Wire::Bytes(entry)) if is_message(entry) => {
            (text(bytes_of(entry, 1)), Wire::Bytes(bytes_of(entry, 2)))
        }
        (Shape::Map, _) => return Ok(false),
        (Shape::NonZero, Wire::Number(0) | Wire::Bytes([])) => return Ok(true),
        _ => (String::new(), wire),
    };
    let Some(value) = typed(field.type_name, wire, depth, budget)? else { return Ok(false) };
    match (field.shape, value) {
        (Shape::List | Shape::Map, value) => {
            if !object.contains_key(field.name) {
                budget.add_container(depth)?;
            }
            let empty = if field.shape == Shape::List { Value::Array(Vec::new()) } else { Map::new().into() };
            match object.entry(field.name).or_insert(empty) {
                Value::Array(list) => list.push(value),
                Value::Object(map) => drop(map.insert(key, value)),
                _ => return Ok(false),
            }
        }
        (_, Value::Null) => {}
        (_, Value::Object(inlined)) if field.name.is_empty() => object.extend(inlined),
        (_, value) => drop(object.insert(field.name.into(), value)),
    }
    Ok(true)
}

/// The JSON form of a value of a type. Null stands for a time or a document that is not set.
fn typed(type_name: &str, wire: Wire, depth: usize, budget: &mut Budget) -> Result<Option<Value>, Damage> {
    let bytes = match (type_name, wire) {
        ("int", Wire::Number(number)) => return Ok(Some((number as i64).into())),
        ("bool", Wire::Number(number)) => return Ok(Some((number != 0).into())),
        ("string", Wire::Bytes(bytes)) => return Ok(Some(text(bytes).into())),
        ("bytes", Wire::Bytes(bytes)) => return Ok(Some(BASE64_STANDARD.encode(bytes).into())),
        (_, Wire::Bytes(bytes)) if is_message(bytes) => bytes,
        _ => return Ok(None),
    };
    Ok(match type_name {
        "time" | "microtime" | "json" if bytes.is_empty() => Some(Value::Null),
        "time" => timestamp(number_of(bytes, 1), ""),
        "microtime" => timestamp(number_of(bytes, 1), &format!(".{:06}", number_of(bytes, 2) / 1000)),
        "json" => budget.json(bytes_of(bytes, 1)).ok(),
        "intorstring" if number_of(bytes, 1) == 0 => Some(number_of(bytes, 2).into()),
        "intorstring" => Some(text(bytes_of(bytes, 3)).into()),
        "quantity" => Some(text(bytes_of(bytes, 1)).into()),
        "strings" => {
            let mut list = Vec::new();
            for (_, item) in wire_fields(bytes).flatten() {
                budget.add_value()?;
                list.extend(typed("string", item, depth, budget)?);
            }
            Some(list.into())
        }
        _ => Message::named(type_name).map(|message| read(bytes, message, depth, budget)).transpose()?,
    })
}

fn read(bytes: &[u8], message: Message, depth: usize, budget: &mut Budget) -> Result<Value, Damage> {
    let mut object = Map::new();
    read_into(&mut object, bytes, message, depth, budget)?;
    Ok(object.into())
}

/// A time in the form of RFC 3339, with `fraction` after its seconds.
fn timestamp(unix_secs: i64, fraction: &str) -> Option<Value> {
    let time = OffsetDateTime::from_unix_timestamp(unix_secs).ok()?;
    let ((year, month, day), (hour, minute, second)) = (time.to_calendar_date(), time.to_hms());
    Some(format!("{year:04}-{:02}-{day:02}T{hour:02}:{minute:02}:{second:02}{fraction}Z", month as u8).into())
}

/// The value of a field whose type is not known: a number, text, a message, or else bytes in base64.
fn guess(wire: Wire, depth: usize, budget: &mut Budget) -> Result<Value, Damage> {
    let bytes = match wire {
        Wire::Number(number) => return Ok((number as i64).into()),
        Wire::Bytes(bytes) => bytes,
    };
    let is_text = str::from_utf8(bytes).is_ok_and(|text| !text.contains(|it: char| it < ' ' && !it.is_whitespace()));
    // The tag of a message's first field is usually a line feed.
    match is_message(bytes) && (!is_text || bytes.starts_with(b"\n")) {
        true => read(bytes, Message::default(), depth, budget),
        false if is_text => Ok(text(bytes).into()),
        false => Ok(BASE64_STANDARD.encode(bytes).into()),
    }
}
