"""Render the configuration of IIS Application Request Routing."""

from __future__ import annotations

from coordinator.common.config.addresses import bracketed, split_address
from coordinator.common.model.errors import InvalidRequest
from coordinator.fleet.tasks.edge.model import Edge
from coordinator.fleet.tasks.edge.render.common import NOTICE, indent


def render_arr(edge: Edge) -> str:
    """Render the applicationHost.config sections for IIS Application Request Routing. Raises InvalidRequest."""
    if edge.certificate or edge.backends_use_tls:
        raise InvalidRequest("ARR supports neither --certificate nor gateway_tls; set up HTTPS in the IIS site binding")
    servers: dict[str, str] = {}
    for backend in edge.backends:
        host, port = split_address(backend.address)
        if host in servers:
            raise InvalidRequest(
                f"ARR identifies servers by host, and several gateways use {host}; "
                "give each gateway_address its own host name or IP address, such as 127.0.0.2"
            )
        routing = f'<applicationRequestRouting httpPort="{port}" weight="{backend.weight}" />'
        servers[host] = f'<server address="{bracketed(host)}" enabled="true">{routing}</server>'
    return f"""\
<!-- {NOTICE} Merge these sections into applicationHost.config. Not tested on IIS. -->
<configuration>
  <webFarms>
    <webFarm name="agents" enabled="true">
{indent(servers.values(), 6)}
      <applicationRequestRouting>
        <loadBalancing algorithm="LeastRequests" />
        <healthCheck url="http://agents/health" interval="00:00:01" timeout="00:00:05" statusCodeMatch="200" />
        <protocol timeout="00:01:00" minResponseBuffer="0"><cache enabled="false" /></protocol>
      </applicationRequestRouting>
    </webFarm>
  </webFarms>
  <system.webServer>
    <rewrite>
      <globalRules>
        <rule name="agents" stopProcessing="true">
          <match url=".*" />
          <conditions><add input="{{SERVER_PORT}}" pattern="^{split_address(edge.listen)[1]}$" /></conditions>
          <action type="Rewrite" url="http://agents/{{R:0}}" />
        </rule>
      </globalRules>
    </rewrite>
  </system.webServer>
</configuration>
"""
