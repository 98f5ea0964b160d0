//! Reads the file of `srun --multi-prog`, which gives each task a command of its own.

use flockwork_model::array::numbers_of;

/// Returns the command of each task. A line is `TASKS PROGRAM [ARGUMENT...]`, where `*` stands for all other tasks.
///
/// `%t` becomes the number of the task, and `%o` its position among the tasks of its line. `extra` ends each command.
pub(super) fn commands(text: &str, tasks: u32, extra: &[String]) -> Result<Vec<Vec<String>>, String> {
    let mut commands: Vec<Option<Vec<String>>> = vec![None; tasks as usize];
    for line in text.replace("\\\n", "").lines() {
        let words = shlex::split(line).ok_or_else(|| format!("`{line}`: a quotation mark is missing"))?;
        let (list, command) = match words.as_slice() {
            [] => continue,
            [_] => return Err(format!("`{line}`: write the numbers of tasks, and a program")),
            [list, command @ ..] => (list, command),
        };
        let numbers = match list.as_str() {
            "*" => (0..tasks).collect(),
            list => numbers_of(list).map_err(|invalid| format!("`{line}`: {}", invalid.message))?,
        };
        for (offset, number) in numbers.into_iter().enumerate() {
            let fill = |word: &String| word.replace("%t", &number.to_string()).replace("%o", &offset.to_string());
            let slot = commands.get_mut(number as usize).ok_or_else(|| format!("the step has no task {number}"))?;
            slot.get_or_insert_with(|| command.iter().map(fill).chain(extra.iter().cloned()).collect());
        }
    }
    (0..).zip(commands).map(|(task, command)| command.ok_or_else(|| format!("task {task} has no program"))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_task_needs_a_program() {
        assert_eq!(commands("1-2 b %o\n* a %t", 3, &[]).unwrap(), [["a", "0"], ["b", "0"], ["b", "1"]]);
        for wrong in ["0 a", "0-2 a", "*", "x a", "* 'a"] {
            assert!(commands(wrong, 2, &[]).is_err(), "{wrong}");
        }
    }
}
