//! Divides the tasks of an array by the labels that they require, and says which of them no node can run.

use std::collections::BTreeMap;

use flockwork_model::array::{fill_text, has_placeholder};
use flockwork_model::member::ClusterView;
use flockwork_model::shape::{Shape, has_label};
use flockwork_model::spec::Spec;

/// An owner tests each shape on each member. So an array with more shapes is not divided.
const MAX_SHAPES: usize = 1_024;

/// A reason names so many shapes, and counts the tasks of the others.
const MAX_NAMED_SHAPES: usize = 3;

/// Returns each shape with the ascending numbers of its tasks. The list is empty if `require` has no placeholder.
pub(crate) fn task_shapes(spec: &Spec) -> Vec<(Shape, Vec<u32>)> {
    let varies = spec.require.iter().any(|(label, value)| has_placeholder(label) || has_placeholder(value));
    let Some(array) = spec.array.as_ref().filter(|array| varies && array.tasks_per_job() == 1) else {
        return Vec::new();
    };
    let mut by_labels: BTreeMap<Vec<(String, String)>, Vec<u32>> = BTreeMap::new();
    for (at, number) in array.numbers().unwrap_or_default().into_iter().enumerate() {
        let (input, digits) = (array.input(at, number), number.to_string());
        let fill = |text: &str| fill_text(text, &input, &digits);
        let labels = spec.require.iter().map(|(label, value)| (fill(label), fill(value))).collect();
        by_labels.entry(labels).or_default().push(number);
        if by_labels.len() > MAX_SHAPES {
            return Vec::new();
        }
    }
    let common = Shape::of(spec);
    let mut shapes = Vec::new();
    for (labels, numbers) in by_labels {
        let mut shape = common.clone();
        shape.require.extend(labels);
        shapes.push((shape, numbers));
    }
    shapes
}

/// Returns a sentence such as "30 tasks wait for c, which is down". `is_waiting` gets the number of a task.
pub fn tasks_without_node(spec: &Spec, view: &ClusterView, is_waiting: impl Fn(u32) -> bool) -> Option<String> {
    let (mut parts, mut further) = (Vec::new(), 0);
    for (shape, numbers) in task_shapes(spec) {
        let Some(reason) = shape.too_few_nodes(spec.nodes, view) else { continue };
        let count = numbers.into_iter().filter(|number| is_waiting(*number)).count();
        if count == 0 || parts.len() == MAX_NAMED_SHAPES {
            further += count;
            continue;
        }
        let tasks = if count == 1 { "1 task waits".to_owned() } else { format!("{count} tasks wait") };
        parts.push(match awaited_member(&shape, view) {
            Some(member) => format!("{tasks} for {member}"),
            None => format!("{tasks}: {reason}"),
        });
    }
    parts.extend((further > 0).then(|| format!("{further} more for other nodes")));
    (!parts.is_empty()).then(|| parts.join("; "))
}

/// Describes the only member that has the labels.
fn awaited_member(shape: &Shape, view: &ClusterView) -> Option<String> {
    let mut labelled =
        view.values().filter(|member| shape.require.iter().all(|(label, value)| has_label(&member.info, label, value)));
    let member = labelled.next().filter(|_| labelled.next().is_none())?;
    let obstacle = if member.is_live() { shape.obstacle(member)?.to_string() } else { "is down".to_owned() };
    Some(format!("{}, which {obstacle}", member.info.name))
}
