//! The process trees that launchers create.

use super::*;

/// The assignment's first rank, which a program without rank variables gets.
const FIRST_RANK: u32 = 40;

/// Finds the ranks in a process tree, and returns each rank with its process ids.
///
/// Each line of `tree` is a process, and the line number is its id. A child is indented by one more
/// space than its parent. A line has the process's name, followed by facts such as `RANK=1` or
/// `communicates`. Descendants inherit all variables. They also inherit the facts `torchrun_worker`
/// and `exec`.
fn ranks_of(tree: &str) -> Vec<(u32, Vec<i32>)> {
    let mut ancestors: Vec<ProcessFacts> = Vec::new();
    let mut processes = Vec::new();
    for (pid, line) in (1..).zip(tree.lines()) {
        ancestors.truncate(line.len() - line.trim_start().len());
        let parent = ancestors.last().cloned().unwrap_or_default();
        let mut words = line.split_whitespace();
        let name = words.next().unwrap().to_string();
        let mut process = ProcessFacts {
            pid,
            stat: Stat { name: name.clone(), parent_pid: parent.pid, ..Stat::default() },
            executable_name: name,
            variables: parent.variables,
            is_exec_session: parent.is_exec_session,
            ..ProcessFacts::default()
        };
        for word in words {
            let (fact, value) = word.split_once('=').unwrap_or((word, ""));
            let value = value.parse().ok();
            match fact {
                "YARD_RANK" => process.variables.yard_rank = value,
                "MPI_RANK" => process.variables.mpi_rank = value,
                "RANK" => process.variables.rank = value,
                "LOCAL_RANK" => process.variables.local_rank = value,
                "torchrun_worker" => process.variables.is_torchrun_worker = true,
                "exec" => process.is_exec_session = true,
                "other_command" => process.command_hash = 1,
                "launcher" => process.is_python_launcher = true,
                "communicates" => process.communicates = true,
                "cpu" => process.stat.cpu_ticks = value.unwrap().into(),
                _ => panic!("unknown fact {fact}"),
            }
        }
        ancestors.push(process.clone());
        processes.push(process);
    }
    find_ranks(&processes, FIRST_RANK).into_iter().map(|rank| (rank.rank, rank.pids)).collect()
}

#[test]
fn wrappers_helpers_and_exec_sessions_are_omitted() {
    let tree = "bash YARD_RANK=3\n tee cpu=900\n python cpu=1\n uv\n  python cpu=50\n   \
                python\n   yard\nyard\nbash YARD_RANK=3 exec\n python cpu=999";
    assert_eq!(ranks_of(tree), [(3, vec![5, 6])]);
    assert_eq!(ranks_of("bash YARD_RANK=1 RANK=0"), [(1, vec![1])]);
    assert_eq!(ranks_of("bash\n sleep"), [(FIRST_RANK, vec![1, 2])]);
    assert_eq!(ranks_of("orted"), []);
}

#[test]
fn torchrun_workers_have_their_own_ranks() {
    let tree = "bash YARD_RANK=1\n python communicates\n  \
                python RANK=2 LOCAL_RANK=0 torchrun_worker\n   python\n  \
                python RANK=3 LOCAL_RANK=1 torchrun_worker";
    assert_eq!(ranks_of(tree), [(2, vec![3, 4]), (3, vec![5])]);
    let inside_a_rank = "python YARD_RANK=0 RANK=0 LOCAL_RANK=0\n python torchrun_worker\n \
                         python RANK=1 LOCAL_RANK=1 torchrun_worker";
    assert_eq!(ranks_of(inside_a_rank), [(0, vec![2]), (1, vec![3])]);
}

#[test]
fn mpi_ranks_are_found_below_their_daemon() {
    let tree = "bash\n mpirun\n  sh MPI_RANK=5\n   solver\n  solver MPI_RANK=4";
    assert_eq!(ranks_of(tree), [(4, vec![5]), (5, vec![4])]);
    let inside_a_rank = "mpiexec YARD_RANK=0 RANK=0 LOCAL_RANK=0\n a MPI_RANK=0\n a MPI_RANK=1";
    assert_eq!(ranks_of(inside_a_rank), [(0, vec![2]), (1, vec![3])]);
}

#[test]
fn lightnings_first_process_is_a_rank_too() {
    // Each `YARD_RANK` is assumed to have two ranks, as this one has. So these are ranks 2 and 3.
    let tree = "bash YARD_RANK=1\n python communicates\n  \
                python LOCAL_RANK=1 communicates\n   python\n  python";
    assert_eq!(ranks_of(tree), [(2, vec![2, 5]), (3, vec![3, 4])]);
}

#[test]
fn children_of_a_program_that_sets_its_own_variables_are_not_ranks() {
    let under_mpi = "python MPI_RANK=3\n sh RANK=3 LOCAL_RANK=3\n  wandb";
    assert_eq!(ranks_of(under_mpi), [(3, vec![1, 2, 3])]);
    let lightning =
        "python YARD_RANK=0 communicates\n wandb LOCAL_RANK=0\n python LOCAL_RANK=1 communicates";
    assert_eq!(ranks_of(lightning), [(0, vec![1, 2]), (1, vec![3])]);
}

#[test]
fn other_launchers_pass_the_rank_in_a_variable() {
    let deepspeed = "python YARD_RANK=1 launcher\n python launcher\n  python RANK=2 LOCAL_RANK=0";
    assert_eq!(ranks_of(deepspeed), [(2, vec![3])]);
    let own_launcher = "python YARD_RANK=0\n python RANK=0 communicates\n python RANK=1";
    assert_eq!(ranks_of(own_launcher), [(0, vec![2]), (1, vec![3])]);
}

#[test]
fn spawned_workers_are_numbered_in_the_order_of_their_start() {
    // Each `YARD_RANK` is assumed to have two workers, as this one has. So these are ranks 2 and 3.
    let tree = "python YARD_RANK=1\n python other_command\n python\n python communicates\n  python";
    assert_eq!(ranks_of(tree), [(2, vec![3]), (3, vec![4, 5])]);
    let with_data_loader = "python YARD_RANK=1 communicates\n python\n python";
    assert_eq!(ranks_of(with_data_loader), [(1, vec![1, 2, 3])]);
}

#[test]
fn ray_workers_that_run_job_code_belong_to_the_rank_of_their_node() {
    let head =
        "python YARD_RANK=0\nraylet YARD_RANK=0 cpu=99\n ray::IDLE\n ray::train communicates";
    assert_eq!(ranks_of(head), [(0, vec![1, 4])]);
    let worker = "sh YARD_RANK=1\n ray\n  raylet\n   ray::DashboardA\n   ray::train";
    assert_eq!(ranks_of(worker), [(1, vec![5])]);
}
