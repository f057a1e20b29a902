# Register the performance counters, or publish the samples that counters.py writes to standard input.
param([Parameter(Mandatory)][ValidateSet('Register', 'Unregister', 'Publish')][string]$Action)

$ErrorActionPreference = 'Stop'
$category = 'Fleet Coordinator'
# An average's base counter must directly follow it.
$definitions = @(
    @('Active Instances', 'Healthy instances of the pool.', 'NumberOfItems32'),
    @('Requests Per Second', 'Accepted tasks.', 'RateOfCountsPerSecond32'),
    @('Model Response Time', 'Mean duration of a model call, in seconds.', 'AverageTimer32'),
    @('Model Response Time Base', 'Model calls.', 'AverageBase')
)

if ($Action -ne 'Publish') {
    if ([Diagnostics.PerformanceCounterCategory]::Exists($category)) {
        [Diagnostics.PerformanceCounterCategory]::Delete($category)
    }
    if ($Action -eq 'Register') {
        $counters = [Diagnostics.CounterCreationDataCollection]::new()
        foreach ($each in $definitions) {
            $null = $counters.Add([Diagnostics.CounterCreationData]::new($each[0], $each[1], $each[2]))
        }
        $type = [Diagnostics.PerformanceCounterCategoryType]::MultiInstance
        $null = [Diagnostics.PerformanceCounterCategory]::Create($category, 'Task pools of the cluster.', $type, $counters)
    }
    exit
}

$pools = @{}
try {
    while ($line = [Console]::In.ReadLine()) {
        $sample = @((ConvertFrom-Json $line).PSObject.Properties)
        foreach ($name in @($pools.Keys | Where-Object { $_ -notin $sample.Name })) {
            $pools[$name][0].RemoveInstance()
            $pools.Remove($name)
        }
        foreach ($pool in $sample) {
            if (-not $pools.ContainsKey($pool.Name)) {
                $pools[$pool.Name] = foreach ($each in $definitions) {
                    [Diagnostics.PerformanceCounter]::new($category, $each[0], $pool.Name, $false)
                }
            }
            $ticks = $pool.Value.model_time_s * [Diagnostics.Stopwatch]::Frequency
            $values = $pool.Value.instances, $pool.Value.requests, $ticks, $pool.Value.model_calls
            foreach ($index in 0..3) { $pools[$pool.Name][$index].RawValue = [long]$values[$index] }
        }
    }
} finally {
    foreach ($counters in $pools.Values) { $counters[0].RemoveInstance() }
}
