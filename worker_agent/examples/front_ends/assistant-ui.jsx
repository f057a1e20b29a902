// A chat page with assistant-ui. Its styled components are built from the same primitives.
import {
  ActionBarPrimitive, AssistantRuntimeProvider, AuiIf, ComposerPrimitive, ErrorPrimitive, MessagePrimitive, ThreadPrimitive,
  useAssistantInstructions, useAssistantTool, useAui, useAuiState,
} from "@assistant-ui/react";
import { useAgUiInterrupts, useAgUiRuntime, useAgUiSteerAway, useAgUiSubmitInterruptResponses } from "@assistant-ui/react-ag-ui";
import { createRoot } from "react-dom/client";
import { z } from "zod";
import { gateway, headers, paint, task, threadId } from "./settings.js";
import { AssistantUiAgent } from "./thread-agent.js";

const agent = new AssistantUiAgent({ url: `${gateway}/v1/ag-ui/${task}`, threadId, headers });
const paintTool = {
  toolName: "paint", description: "Color the page.", parameters: z.object({ color: z.string() }),
  execute: (input, { toolCallId }) => agent.runOnce(toolCallId, () => paint(input)),
};

// assistant-ui's own adapters take images and text. This one takes any file.
const attachments = {
  accept: "*",
  add: async ({ file }) => ({
    id: crypto.randomUUID(), file, name: file.name, contentType: file.type,
    type: file.type.startsWith("image/") ? "image" : "document",
    status: { type: "requires-action", reason: "composer-send" },
  }),
  remove: async () => {},
  async send(attachment) {
    const reader = new FileReader();
    reader.readAsDataURL(attachment.file);
    await new Promise((resolve) => (reader.onloadend = resolve));
    const part = attachment.type === "image" ? { type: "image", image: reader.result } : { type: "file", data: reader.result, mimeType: attachment.contentType };
    return { ...attachment, status: { type: "complete" }, content: [{ ...part, filename: attachment.name }] };
  },
};

function App() {
  const runtime = useAgUiRuntime({ agent, adapters: { history: agent.history, attachments } });
  return <AssistantRuntimeProvider runtime={runtime}><Chat /></AssistantRuntimeProvider>;
}

function Chat() {
  useAssistantInstructions(`The user is on the page ${document.title}.`);
  useAssistantTool(paintTool);
  const aui = useAui();
  const interrupts = useAgUiInterrupts();
  const submit = useAgUiSubmitInterruptResponses();
  const steerAway = useAgUiSteerAway();
  const answer = (approved) => submit(interrupts.map(({ id }) => ({ interruptId: id, status: "resolved", payload: { approved } })));

  // While an approval is open, assistant-ui sends a message only through steerAway.
  function sendInstead(event) {
    if (!interrupts.length) return;
    event.preventDefault();
    steerAway(aui.composer().getState().text);
    aui.composer().setText("");
  }

  return (
    <ThreadPrimitive.Root>
      <ThreadPrimitive.Messages components={{ UserMessage, AssistantMessage, EditComposer }} />
      {interrupts.length > 0 && (
        <p>
          {interrupts.map((each) => each.message ?? `Allow ${each.metadata.tool}?`).join(" ")}{" "}
          <button onClick={() => answer(true)}>Approve</button> <button onClick={() => answer(false)}>Deny</button>
        </p>
      )}
      <ComposerPrimitive.Root onSubmit={sendInstead}>
        <ComposerPrimitive.Attachments components={{ Attachment }} />
        <ComposerPrimitive.Input aria-label="Message" />
        <ComposerPrimitive.AddAttachment>Attach</ComposerPrimitive.AddAttachment>
        <AuiIf condition={(state) => state.thread.isRunning}>
          <ComposerPrimitive.Cancel onClick={() => agent.stop()}>Stop</ComposerPrimitive.Cancel>
        </AuiIf>
        <button>Send</button>
      </ComposerPrimitive.Root>
    </ThreadPrimitive.Root>
  );
}

const Text = ({ text }) => text && <p className="text">{text}</p>;
const Fallback = ({ toolName, result }) => <p><small>{toolName}: {String(result ?? "")}</small></p>;

function Attachment() {
  const { name, content } = useAuiState((state) => state.attachment);
  return content?.[0]?.image ? <img src={content[0].image} alt={name} /> : <p>{name}</p>;
}

const UserMessage = () => (
  <MessagePrimitive.Root className="message user">
    <MessagePrimitive.Attachments components={{ Attachment }} />
    <MessagePrimitive.Parts components={{ Text }} />
    <ActionBarPrimitive.Edit>Edit</ActionBarPrimitive.Edit>
  </MessagePrimitive.Root>
);

const AssistantMessage = () => (
  <MessagePrimitive.Root className="message assistant">
    <MessagePrimitive.Parts components={{ Text, tools: { Fallback } }} />
    <MessagePrimitive.Error><ErrorPrimitive.Root><ErrorPrimitive.Message /></ErrorPrimitive.Root></MessagePrimitive.Error>
    <ActionBarPrimitive.Reload>Regenerate</ActionBarPrimitive.Reload>
  </MessagePrimitive.Root>
);

const EditComposer = () => (
  <ComposerPrimitive.Root>
    <ComposerPrimitive.Input aria-label="Edited message" />
    <ComposerPrimitive.Send>Save</ComposerPrimitive.Send>
  </ComposerPrimitive.Root>
);

createRoot(document.getElementById("root")).render(<App />);
