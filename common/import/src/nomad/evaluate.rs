//! Evaluates HCL2 variables, locals and expressions. Nomad's runtime variables remain as `${NAME}`.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

use hcl::eval::{Context, Evaluate, FuncArgs, FuncDef, ParamType};
use hcl::template::Element;
use hcl::{Body, Expression, ObjectKey, Structure, Template};
use optimus_detect::yaml::depth_of;
use serde_json::{Map, Value, json};

use super::syntax::{DEPTH_MAX, decode_key};
use super::task::{location, read_file};
use crate::model::{Imported, scalar};

/// The longest chain of locals that refer to later ones.
const PASSES_MAX: usize = 16;
/// Maximum size of one local, which could otherwise double with each line.
const LOCAL_MAX: usize = 1 << 20;
const DEFINITIONS: [&str; 3] = ["variable", "variables", "locals"];

/// Converts the file to a document. A block's labels become nested keys, and repeated blocks become a list.
pub(super) fn document(body: &Body, dir: &Path, imported: &mut Imported) -> Value {
    let mut evaluator = Evaluator {
        context: functions(),
        dir,
    };
    evaluator.declare_variables(body, imported);
    evaluator.declare_locals(body);
    evaluator.body(body, &[], imported)
}

struct Evaluator<'d> {
    context: Context<'static>,
    dir: &'d Path,
}

fn attributes<'b>(body: &'b Body, kind: &'b str) -> impl Iterator<Item = (String, &'b Expression)> {
    let blocks = body
        .blocks()
        .filter(move |block| block.identifier() == kind);
    blocks
        .flat_map(|block| block.body().attributes())
        .map(|attribute| (decode_key(attribute.key()), attribute.expr()))
}

impl Evaluator<'_> {
    fn declare(&mut self, name: &str, values: &BTreeMap<String, Value>) {
        self.context
            .declare_var(name, hcl::to_value(values).unwrap_or_default());
    }

    fn declare_variables(&mut self, body: &Body, imported: &mut Imported) {
        let declared = body
            .blocks()
            .filter(|block| block.identifier() == "variable")
            .filter_map(|block| {
                let default = block
                    .body()
                    .attributes()
                    .find(|attribute| decode_key(attribute.key()) == "default");
                Some((
                    block.labels().first()?.as_str().to_owned(),
                    default.map(hcl::Attribute::expr),
                ))
            });
        let mut values = BTreeMap::new();
        for (name, default) in declared
            .chain(attributes(body, "variables").map(|(name, default)| (name, Some(default))))
        {
            let value = default
                .and_then(|default| self.expression(default).ok())
                .unwrap_or_else(|| {
                    imported.warn(
                        format!("var.{name}"),
                        "it has no default; `env`, commands and templates take it from a secret",
                    );
                    json!(format!("${{var.{name}}}"))
                });
            values.insert(name, value);
        }
        self.declare("var", &values);
    }

    fn declare_locals(&mut self, body: &Body) {
        let mut pending = attributes(body, "locals").collect::<Vec<_>>();
        let mut values = BTreeMap::new();
        let is_within_limits =
            |value: &Value| depth_of(value) <= DEPTH_MAX && value.to_string().len() <= LOCAL_MAX;
        for _ in 0..PASSES_MAX {
            pending.retain(|(name, expression)| {
                let Some(value) = self.expression(expression).ok().filter(is_within_limits) else {
                    return true;
                };
                values.insert(name.clone(), value);
                self.declare("local", &values);
                false
            });
        }
    }

    fn body(&self, body: &Body, path: &[String], imported: &mut Imported) -> Value {
        let mut table = Map::new();
        for structure in body.iter() {
            match structure {
                Structure::Block(block)
                    if path.is_empty() && DEFINITIONS.contains(&block.identifier()) => {}
                // Each label adds a level to the document.
                Structure::Block(block) if path.len() + block.labels().len() >= DEPTH_MAX => {
                    let key = [decode_key(block.identifier())];
                    let why =
                        format!("skipped, because it is nested more than {DEPTH_MAX} levels deep");
                    imported.warn(location(&[path, &key].concat()), why);
                }
                Structure::Block(block) => {
                    let labels = block.labels().iter().map(|label| label.as_str().to_owned());
                    let keys: Vec<String> = std::iter::once(decode_key(block.identifier()))
                        .chain(labels)
                        .collect();
                    insert(
                        &mut table,
                        &keys,
                        self.body(block.body(), &[path, &keys].concat(), imported),
                    );
                }
                Structure::Attribute(attribute) => {
                    let key = [decode_key(attribute.key())];
                    match self.expression(attribute.expr()) {
                        Ok(value) => insert(&mut table, &key, value),
                        Err(cause) => imported.warn(
                            location(&[path, &key].concat()),
                            format!("skipped, because it cannot be evaluated: {cause}"),
                        ),
                    }
                }
            }
        }
        Value::Object(table)
    }

    fn expression(&self, expression: &Expression) -> Result<Value, String> {
        // The HCL library does not check its arithmetic, and panics on an expression such as `1 % 0`.
        let Ok(evaluated) = catch_unwind(AssertUnwindSafe(|| expression.evaluate(&self.context)))
        else {
            return Err("it divides by zero or overflows".into());
        };
        let cause = match evaluated {
            Ok(value) if !matches!(expression, Expression::Object(_) | Expression::Array(_)) => {
                return Ok(json!(value));
            }
            Ok(_) => String::new(),
            Err(error) => error.kind().to_string(),
        };
        match expression {
            Expression::Array(items) => items.iter().map(|item| self.expression(item)).collect(),
            Expression::Object(entries) => entries
                .iter()
                .map(|(key, value)| Ok((self.key(key)?, self.expression(value)?)))
                .collect(),
            Expression::TemplateExpr(template) => {
                let template = Template::from_expr(template).map_err(|error| error.to_string())?;
                let text = template.elements().iter().map(|element| match element {
                    Element::Literal(text) => Ok(text.clone()),
                    Element::Interpolation(part) => {
                        scalar(&self.expression(&part.expr)?).ok_or_else(|| cause.clone())
                    }
                    Element::Directive(_) => Err(cause.clone()),
                });
                text.collect::<Result<String, String>>().map(Value::String)
            }
            Expression::FuncCall(call)
                if call.name.to_string() == "file" && call.args.len() == 1 =>
            {
                read_file(
                    self.dir,
                    &scalar(&self.expression(&call.args[0])?).unwrap_or_default(),
                )
                .map(Value::String)
            }
            Expression::Variable(_) | Expression::Traversal(_) => {
                let name = hcl::format::to_string(expression).unwrap_or_default();
                let is_runtime =
                    !name.starts_with("var.") && !name.starts_with("local.") && !name.contains('(');
                if is_runtime {
                    Ok(json!(format!("${{{name}}}")))
                } else {
                    Err(cause)
                }
            }
            _ => Err(cause),
        }
    }

    fn key(&self, key: &ObjectKey) -> Result<String, String> {
        match key {
            ObjectKey::Expression(expression) => {
                scalar(&self.expression(expression)?).ok_or_else(|| "a key is not a string".into())
            }
            name => Ok(decode_key(&name.to_string())),
        }
    }
}

fn insert(table: &mut Map<String, Value>, keys: &[String], value: Value) {
    let Some((key, rest)) = keys.split_first() else {
        return;
    };
    let nest = |value: Value| {
        rest.iter()
            .rev()
            .fold(value, |value, key| json!({ key: value }))
    };
    match table.entry(key).or_insert(Value::Null) {
        Value::Object(inner) if !rest.is_empty() => insert(inner, rest, value),
        Value::Array(items) => items.push(nest(value)),
        entry @ Value::Null => *entry = nest(value),
        entry => *entry = json!([entry.take(), nest(value)]),
    }
}

/// Returns a context with the common string and list functions.
fn functions() -> Context<'static> {
    fn text(args: &FuncArgs, index: usize) -> &str {
        args[index].as_str().unwrap_or_default()
    }
    fn join(args: FuncArgs) -> Result<hcl::Value, String> {
        let items: Vec<String> = args[1]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|item| scalar(&json!(item)))
            .collect();
        Ok(items.join(text(&args, 0)).into())
    }
    let string = || ParamType::String;
    let list = || ParamType::array_of(ParamType::Any);
    let concat = |args: FuncArgs| {
        Ok(args
            .iter()
            .filter_map(hcl::Value::as_array)
            .flatten()
            .cloned()
            .collect())
    };
    let mut context = Context::new();
    for (name, function) in [
        (
            "upper",
            FuncDef::new(|args| Ok(text(&args, 0).to_uppercase().into()), [string()]),
        ),
        (
            "lower",
            FuncDef::new(|args| Ok(text(&args, 0).to_lowercase().into()), [string()]),
        ),
        (
            "trimspace",
            FuncDef::new(|args| Ok(text(&args, 0).trim().into()), [string()]),
        ),
        (
            "replace",
            FuncDef::new(
                |args| {
                    Ok(text(&args, 0)
                        .replace(text(&args, 1), text(&args, 2))
                        .into())
                },
                [string(), string(), string()],
            ),
        ),
        (
            "jsonencode",
            FuncDef::new(
                |args| Ok(json!(args[0]).to_string().into()),
                [ParamType::Any],
            ),
        ),
        ("join", FuncDef::new(join, [string(), list()])),
        (
            "concat",
            FuncDef::builder().variadic_param(list()).build(concat),
        ),
    ] {
        context.declare_func(name, function);
    }
    context
}
