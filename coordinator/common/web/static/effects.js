// What turns have done that a rewind does not undo. Effects have the fields of a "rewind" event that say so.

/** Return whether the user must be told of these effects. */
export function hasEffects(effects) {
  const lists = [effects.approved_prompts, effects.effect_step_names, effects.tool_names];
  return Boolean(effects.has_unlisted_effects) || lists.some((each) => each?.length);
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
  const ends = events.filter((each) => each.type === "end");
  return {
    approved_prompts: approved.map((each) => each.text || callsOf(each).map((call) => call.name).join(", ") || each.signal),
    effect_step_names: [...new Set(ends.flatMap((each) => each.effect_step_names ?? []))],
    tool_names: [...new Set(calls.map((each) => each.name))],
    has_unlisted_effects: ends.some((each) => each.has_unlisted_effects),
  };
}
