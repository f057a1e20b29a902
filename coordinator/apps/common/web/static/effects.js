// What turns have done that a rewind does not undo. Effects have the fields of a "rewind" event that say so.

/** Return whether more may have happened than is listed. An event from before cluster version 3 lists nothing. */
export function isIncomplete(effects) {
  return Boolean(effects.has_unlisted_effects) || !effects.lists_effects;
}

/** Return whether the user must be told of these effects. */
export function hasEffects(effects) {
  const lists = [effects.approved_prompts, effects.effect_step_names, effects.tool_names, effects.child_task_names];
  return isIncomplete(effects) || Boolean(effects.has_changed_state) || lists.some((each) => each?.length);
}

/** Return the effects of some events, as far as they show them. The owner of a thread decides what a rewind stores. */
export function effectsOf(events) {
  const answers = new Map(events.filter((each) => each.type === "answer").map((each) => [each.approval_id, each.value]));
  const approvals = events.filter((each) => each.type === "approval" && !each.is_front_end_call);
  const approved = approvals.filter((each) => answers.get(each.id) === true);
  const callsOf = (event) => (event.tool_calls ?? []).map((call) => ({ key: `${event.turn} ${call.id}`, name: call.name }));
  // A call that an approval names has not begun without a yes.
  const notRun = new Set(approvals.filter((each) => !approved.includes(each)).flatMap(callsOf).map((each) => each.key));
  const calls = events.flatMap(callsOf).filter((each) => !notRun.has(each.key));
  const prompts = approved.map((each) => each.text || callsOf(each).map((call) => call.name).join(", ") || each.signal);
  // An earlier rewind stands for the turns that it hides.
  const summaries = events.filter((each) => each.type === "end" || each.type === "rewind");
  const listed = (field) => summaries.flatMap((each) => each[field] ?? []);
  const unique = (names) => [...new Set(names)];
  return {
    approved_prompts: [...listed("approved_prompts"), ...prompts],
    effect_step_names: unique(listed("effect_step_names")),
    tool_names: unique([...summaries.flatMap(toolsThatRan), ...calls.map((each) => each.name)]),
    child_task_names: unique(listed("child_task_names")),
    has_changed_state: summaries.some((each) => each.has_changed_state),
    lists_effects: true,
    has_unlisted_effects: summaries.some(isIncomplete),
  };
}

/** Return the names of the tools that got further than a question. */
export function toolsThatRan({ tool_names = [], unapproved_tool_names = [] }) {
  return tool_names.filter((each) => !unapproved_tool_names.includes(each));
}
