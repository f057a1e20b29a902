global:
  scrape_interval: 10s
  evaluation_interval: 10s

rule_files: [/monitoring/rules.yml]

scrape_configs:
  - job_name: coordinator
    static_configs:
      - targets: ["m1:7201", "m2:7201", "m3:7201"]
  - job_name: workers
    static_configs:
      - targets: ["agent1:7401", "agent2:7401", "agent3:7401"]
