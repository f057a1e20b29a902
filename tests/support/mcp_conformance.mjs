// Run scenarios of MCP's conformance suite, and print the exit status and output of each as JSON.
// Its command takes one scenario and exits. Loading it again in this process saves importing its libraries each time.
import { pathToFileURL } from "node:url";
import { format } from "node:util";

const [node, , program, url, version, ...scenarios] = process.argv;
const exit = process.exit.bind(process);
const results = {};
for (const scenario of scenarios) {
  let output = "";
  console.log = console.warn = console.error = (...values) => (output += format(...values) + "\n");
  process.argv = [node, program, "server", "--url", url, "--scenario", scenario, "--spec-version", version, "--force"];
  results[scenario] = await new Promise((resolve, reject) => {
    process.exit = (status) => resolve([status, output]);
    import(`${pathToFileURL(program)}?${scenario}`).catch(reject);
  });
}
process.stdout.write(JSON.stringify(results), () => exit(0));
