lr: {low: 0.001, high: 0.02, log: true}
momentum: [0.25, 0.5]
