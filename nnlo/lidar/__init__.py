"""Robots that map a floor plan with lidar: plans, scans, paths, the graph of their radio links, and pictures."""

from nnlo.lidar.floor_plan import FloorPlan
from nnlo.lidar.scans import Lidar, Scans
from nnlo.lidar.survey import Drive, LidarOptions, Navigator, Survey, spline_path

__all__ = ["Drive", "FloorPlan", "Lidar", "LidarOptions", "Navigator", "Scans", "Survey", "spline_path"]
