// A chat page with CopilotKit.
import { CopilotChat, CopilotKitProvider, useAgentContext, useFrontendTool, useInterrupt } from "@copilotkit/react-core/v2";
import "@copilotkit/react-core/v2/styles.css";
import { useState } from "react";
import { createRoot } from "react-dom/client";
import { z } from "zod";
import { gateway, headers, paint, task, threadId } from "./settings.js";
import { ThreadAgent } from "./thread-agent.js";

const agent = new ThreadAgent({ url: `${gateway}/v1/ag-ui/${task}`, threadId, headers });
const agents = { default: agent };

function Chat() {
  const [error, setError] = useState("");
  useAgentContext({ description: "The page", value: document.title });
  useFrontendTool({
    name: "paint", description: "Color the page.", parameters: z.object({ color: z.string() }),
    reconnectBehavior: "resume-pending", // Otherwise the turn would wait for ever after a reload.
    handler: (input, { toolCall }) => agent.runOnce(toolCall.id, () => paint(input)),
  });
  useInterrupt({
    render: ({ interrupt, resolve }) => (
      <p className="approval">
        {interrupt.message ?? `Allow ${interrupt.metadata.tool}?`}{" "}
        <button onClick={() => resolve({ approved: true })}>Approve</button> <button onClick={() => resolve({ approved: false })}>Deny</button>
      </p>
    ),
  });
  return (
    <>
      {error && <p role="alert">{error} <button onClick={() => setError("")}>Close</button></p>}
      <CopilotChat threadId={threadId} attachments={{ enabled: true }} onStop={() => agent.stop()} onError={({ error }) => setError(error.message)} />
    </>
  );
}

createRoot(document.getElementById("root")).render(
  <CopilotKitProvider agents__unsafe_dev_only={agents} headers={headers}><Chat /></CopilotKitProvider>,
);
