// A chat page with the AI SDK.
import { useState } from "react";
import { createRoot } from "react-dom/client";
import { gateway, headers, paint, task, threadId } from "./settings.js";
import { useThread } from "./use-thread.js";

const tools = { paint: { description: "Color the page.", parameters: { type: "object", properties: { color: { type: "string" } } } } };

function Chat() {
  const chat = useThread({
    gateway, task, headers,
    id: threadId,
    body: () => ({ context: { page: document.title }, tools }),
    runTool: ({ input }) => paint(input),
  });
  const [editedId, setEditedId] = useState();
  const isRunning = chat.status === "submitted" || chat.status === "streaming";

  function send(event) {
    event.preventDefault();
    const { text, files } = event.target.elements;
    chat.sendMessage({ text: text.value, files: files.files, messageId: editedId });
    setEditedId(undefined);
    event.target.reset();
  }

  return (
    <>
      {chat.messages.map((message) => (
        <div key={message.id} className={`message ${message.role}`}>
          {message.parts.map((part, index) => <Part key={index} part={part} answer={chat.addToolApprovalResponse} />)}
          {message.role === "user"
            ? <button onClick={() => setEditedId(message.id)} disabled={isRunning}>Edit</button>
            : <button onClick={() => chat.regenerate({ messageId: message.id })} disabled={isRunning}>Regenerate</button>}
        </div>
      ))}
      {chat.error && <p role="alert">{chat.error.message} <button onClick={() => chat.regenerate()}>Retry</button></p>}
      <form onSubmit={send}>
        <input name="text" aria-label={editedId ? "Edited message" : "Message"} /> <input name="files" type="file" multiple />
        {isRunning && <button type="button" onClick={chat.stop}>Stop</button>}
        <button disabled={isRunning}>Send</button>
      </form>
    </>
  );
}

function Part({ part, answer }) {
  if (part.type === "text") return <p className="text">{part.text}</p>;
  if (part.type === "file") return part.mediaType.startsWith("image/") ? <img src={part.url} alt={part.filename} /> : <p>{part.filename}</p>;
  if (part.state === "approval-requested") {
    const button = (label, approved) => <button onClick={() => answer({ id: part.approval.id, approved })}>{label}</button>;
    return <p>{part.input.prompt ?? `Allow ${part.type}?`} {button("Approve", true)} {button("Deny", false)}</p>;
  }
  return part.toolCallId && <p><small>{part.type}: {part.approval?.reason ?? part.errorText ?? part.state}</small></p>;
}

createRoot(document.getElementById("root")).render(<Chat />);
